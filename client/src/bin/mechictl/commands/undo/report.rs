//! The output of an undo: text, or one JSON object on each line.

use super::objects::{self, Object};
use super::plan::Change;
use crate::go::json;
use crate::limits::{PROGRESS_INTERVAL, UNDO_SHOWN_BYTES_MAX, UNDO_SHOWN_CHANGES_MAX};
use crate::output::{complain, say};
use crate::quoting::shown;
use crate::secret::is_secret;
use mechi_client::proto::mvccpb::KeyValue;
use mechi_text::quote::quote;
use std::time::Instant;

/// Why a key does not have its old state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Left {
    Changed,
    LeaseGone,
    TooLarge,
    /// An object of Kubernetes that was written, and then deleted or replaced.
    DeletedAgain,
    LeaseLive,
    /// An object of Kubernetes whose deletion had begun in the old state.
    Terminating,
    /// The undo brings back lost keys only, and this one has been replaced.
    CreatedAgain,
}

impl Left {
    /// Its name in JSON, and its text.
    fn words(self) -> (&'static str, &'static str) {
        match self {
            Self::Changed => ("changed", "it was changed meanwhile"),
            Self::LeaseGone => ("lease_gone", "its lease is gone"),
            Self::LeaseLive => ("lease_live", "a live lease holds it or has released it, as with a lock"),
            Self::Terminating => ("terminating", "it was already being deleted"),
            Self::CreatedAgain => ("created_again", "it was created again after its deletion"),
            Self::TooLarge => ("too_large", "it exceeds the server's --max-request-bytes"),
            Self::DeletedAgain => ("deleted_again", "it was deleted or replaced after the undo had written it"),
        }
    }
}

/// Prints and counts what is planned and done.
pub(super) struct Report {
    is_json: bool,
    shows_all: bool,
    /// Keys to restore, revert and delete.
    planned: [u64; 3],
    /// Those of them that were not shown.
    hidden: u64,
    /// Keys that have got their old state.
    pub(super) written: u64,
    pub(super) left: u64,
    has_lost_leases: bool,
    has_live_leases: bool,
    has_terminating: bool,
    /// Whether the plan has only the keys that are gone.
    pub(super) is_about_lost_keys: bool,
    /// That of the last write.
    pub(super) revision: i64,
}

const ACTIONS: [&str; 3] = ["restore", "revert", "delete"];

impl Report {
    pub(super) fn new(is_json: bool, shows_all: bool) -> Self {
        Self {
            is_json,
            shows_all,
            planned: [0; 3],
            hidden: 0,
            written: 0,
            left: 0,
            has_lost_leases: false,
            has_live_leases: false,
            has_terminating: false,
            is_about_lost_keys: false,
            revision: 0,
        }
    }

    pub(super) fn has_left_keys(&self) -> bool {
        self.left > 0
    }

    /// The number of planned changes.
    pub(super) fn changes(&self) -> u64 {
        self.planned.iter().sum()
    }

    /// Counts a planned change, and returns what it does.
    pub(super) fn count(&mut self, change: &Change) -> &'static str {
        let action = if change.value.is_none() { 2 } else { usize::from(change.seen != 0) };
        self.planned[action] += 1;
        ACTIONS[action]
    }

    /// Counts the keys that an earlier process has left out of its plan.
    pub(super) fn left_before(&mut self, keys: u64) {
        self.left += keys;
        if keys > 0 {
            complain(&format!("the plan has left {keys} keys, which were listed then"));
        }
    }

    /// Shows a planned change of a key that is `now` so.
    pub(super) fn change(&mut self, change: &Change, now: Option<&KeyValue>) {
        let (action, key) = (self.count(change), &change.key);
        if self.is_json {
            let line = json::Object::new().text("action", action).bytes("key", key).number("mod_revision", change.seen);
            let line = line.some("value_bytes", change.value.as_ref(), |value| value.len().to_string());
            say!("{}", line.number("lease", change.lease).end());
        } else if self.shows_all || self.changes() <= UNDO_SHOWN_CHANGES_MAX {
            let old = change.value.as_ref().map(|old| (old, change.lease));
            let states = now.map(|now| (&now.value, now.lease)).into_iter().chain(old);
            let states: Vec<_> = states.map(|(value, lease)| state(key, value, lease)).collect();
            say!("{action:7}  {}  {}", shown(key), states.join(" -> "));
        } else {
            self.hidden += 1;
        }
    }

    /// Reports a key that does not get its old state.
    pub(super) fn left(&mut self, key: &[u8], why: Left) {
        self.left += 1;
        self.has_lost_leases |= why == Left::LeaseGone;
        self.has_live_leases |= why == Left::LeaseLive;
        self.has_terminating |= why == Left::Terminating;
        let (name, text) = why.words();
        if self.is_json {
            say!("{}", json::Object::new().text("action", "left").bytes("key", key).text("reason", name).end());
        } else {
            say!("left     {}  {text}", shown(key));
        }
    }

    /// Ends the list of changes.
    pub(super) fn plan(&self, to: i64, current: i64) {
        let ([restore, revert, delete], left) = (self.planned, self.left);
        if self.is_json {
            let plan = json::Object::new().raw("to", to).raw("revision", current).raw("restore", restore);
            let plan = plan.raw("revert", revert).raw("delete", delete).raw("left", left);
            return say!("{}", json::Object::new().raw("plan", plan.end()).end());
        }
        if self.hidden > 0 {
            say!("and {} more; --dry-run shows all", self.hidden);
        }
        if self.has_lost_leases {
            say!("--without-leases writes keys whose lease is gone; they then never expire");
        }
        if self.has_live_leases {
            say!("--live-leases changes the keys of live leases, too; a lock may then have two holders");
        }
        if self.has_terminating {
            say!("an earlier --to has the objects that were being deleted; --terminating writes them as they were");
        }
        if self.changes() + left == 0 && self.is_about_lost_keys {
            return say!("Nothing to undo: no key of revision {to} is missing");
        }
        if self.changes() + left == 0 {
            return say!("Nothing to undo: the keys are as at revision {to}");
        }
        say!("Back to revision {to}: {restore} keys to restore, {revert} to revert, {delete} to delete, {left} left");
    }

    /// Says what was written.
    pub(super) fn outcome(&self, is_finished: bool) {
        let Self { written, left, revision, .. } = *self;
        if self.is_json {
            let outcome = json::Object::new().raw("finished", is_finished).raw("undone", written).raw("left", left);
            say!("{}", json::Object::new().raw("outcome", outcome.number("revision", revision).end()).end());
        } else {
            say!("{written} keys undone, {left} left");
        }
    }
}

/// A value as one short line. Secrets and the objects of Kubernetes, which may hold some, show only their size.
fn state(key: &[u8], value: &[u8], lease: i64) -> String {
    let text = match Object::read(value) {
        Some(object) => format!("({}, {} bytes)", shown(object.kind.as_bytes()), value.len()),
        None if objects::is_opaque(key, value) || is_secret(key, value) => format!("({} bytes)", value.len()),
        None if value.len() <= UNDO_SHOWN_BYTES_MAX => quote(value),
        None => format!("{}... ({} bytes)", quote(&value[..UNDO_SHOWN_BYTES_MAX]), value.len()),
    };
    if lease == 0 { text } else { format!("{text} with lease {lease:016x}") }
}

/// Lines on standard error, while work lasts.
pub(super) struct Progress(Instant);

impl Progress {
    pub(super) fn new() -> Self {
        Self(Instant::now())
    }

    pub(super) fn show(&mut self, line: impl FnOnce() -> String) {
        if self.0.elapsed() >= PROGRESS_INTERVAL {
            self.0 = Instant::now();
            complain(&line());
        }
    }
}
