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

/// Why a key is *left*, that is, not restored to its old state.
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
    /// The reason in JSON.
    fn name(self) -> &'static str {
        match self {
            Self::Changed => "changed",
            Self::LeaseGone => "lease_gone",
            Self::LeaseLive => "lease_live",
            Self::Terminating => "terminating",
            Self::CreatedAgain => "created_again",
            Self::TooLarge => "too_large",
            Self::DeletedAgain => "deleted_again",
        }
    }

    fn text(self) -> &'static str {
        match self {
            Self::Changed => "it was changed meanwhile",
            Self::LeaseGone => "its lease is gone",
            Self::LeaseLive => "a live lease holds it or has released it, as with a lock",
            Self::Terminating => "it was already being deleted",
            Self::CreatedAgain => "it was created again after its deletion",
            Self::TooLarge => "it exceeds the server's --max-request-bytes",
            Self::DeletedAgain => "it was deleted or replaced after the undo had written it",
        }
    }
}

/// The numbers of planned changes, by what they do.
#[derive(Clone, Copy, Default)]
struct Planned {
    /// Puts of keys that do not exist now.
    restore: u64,
    /// Puts of keys that exist.
    revert: u64,
    delete: u64,
}

/// Prints and counts what is planned and done.
pub(super) struct Report {
    is_json: bool,
    /// Whether values are printed, and not only their sizes.
    shows_values: bool,
    shows_all: bool,
    planned: Planned,
    /// The planned changes that were not shown.
    hidden: u64,
    /// The number of keys that have been restored.
    pub(super) written: u64,
    pub(super) left: u64,
    has_lost_leases: bool,
    has_live_leases: bool,
    has_terminating: bool,
    /// Whether the plan restores only deleted keys, and ignores changed ones.
    pub(super) is_about_lost_keys: bool,
    /// The revision of the last write.
    pub(super) revision: i64,
}

impl Report {
    pub(super) fn new(is_json: bool, shows_all: bool, shows_values: bool) -> Self {
        Self {
            is_json,
            shows_values,
            shows_all,
            planned: Planned::default(),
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
        self.planned.restore + self.planned.revert + self.planned.delete
    }

    /// Counts a planned change, and returns what it does.
    pub(super) fn count(&mut self, change: &Change) -> &'static str {
        if change.value.is_none() {
            self.planned.delete += 1;
            "delete"
        } else if change.seen == 0 {
            self.planned.restore += 1;
            "restore"
        } else {
            self.planned.revert += 1;
            "revert"
        }
    }

    /// Counts the keys that an earlier process has left out of its plan.
    pub(super) fn left_before(&mut self, keys: u64) {
        self.left += keys;
        if keys > 0 {
            complain(&format!("the plan has left {keys} keys, which were listed then"));
        }
    }

    /// Counts and shows a planned change. `now` is the key's present state.
    pub(super) fn change(&mut self, change: &Change, now: Option<&KeyValue>) {
        let action = self.count(change);
        let key = &change.key;

        if self.is_json {
            let line = json::Object::new()
                .text("action", action)
                .bytes("key", key)
                .number("mod_revision", change.seen)
                .some("value_bytes", change.value.as_ref(), |value| value.len().to_string())
                .number("lease", change.lease);
            say!("{}", line.end());
            return;
        }
        if !self.shows_all && self.changes() > UNDO_SHOWN_CHANGES_MAX {
            self.hidden += 1;
            return;
        }

        let mut states = Vec::new();
        if let Some(now) = now {
            states.push(state(key, &now.value, now.lease, self.shows_values));
        }
        if let Some(old) = &change.value {
            states.push(state(key, old, change.lease, self.shows_values));
        }
        say!("{action:7}  {}  {}", shown(key), states.join(" -> "));
    }

    /// Reports a key that does not get its old state.
    pub(super) fn left(&mut self, key: &[u8], why: Left) {
        self.left += 1;
        self.has_lost_leases |= why == Left::LeaseGone;
        self.has_live_leases |= why == Left::LeaseLive;
        self.has_terminating |= why == Left::Terminating;

        if self.is_json {
            say!("{}", json::Object::new().text("action", "left").bytes("key", key).text("reason", why.name()).end());
        } else {
            say!("left     {}  {}", shown(key), why.text());
        }
    }

    /// Prints the totals after the list of changes. The plan goes back from revision `current` to revision `to`.
    pub(super) fn plan(&self, to: i64, current: i64) {
        let Planned { restore, revert, delete } = self.planned;
        let left = self.left;

        if self.is_json {
            let plan = json::Object::new()
                .raw("to", to)
                .raw("revision", current)
                .raw("restore", restore)
                .raw("revert", revert)
                .raw("delete", delete)
                .raw("left", left);
            say!("{}", json::Object::new().raw("plan", plan.end()).end());
            return;
        }

        self.advise_flags();
        if self.changes() + left > 0 {
            let counts = format!("{restore} keys to restore, {revert} to revert, {delete} to delete, {left} left");
            say!("Back to revision {to}: {counts}");
        } else if self.is_about_lost_keys {
            say!("Nothing to undo: no key of revision {to} is missing");
        } else {
            say!("Nothing to undo: the keys are as at revision {to}");
        }
    }

    /// Names the flags that would show or write more.
    fn advise_flags(&self) {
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
    }

    /// Says what was written.
    pub(super) fn outcome(&self, is_finished: bool) {
        let Self { written, left, revision, .. } = *self;
        if self.is_json {
            let outcome = json::Object::new()
                .raw("finished", is_finished)
                .raw("undone", written)
                .raw("left", left)
                .number("revision", revision);
            say!("{}", json::Object::new().raw("outcome", outcome.end()).end());
        } else {
            say!("{written} keys undone, {left} left");
        }
    }
}

/// Formats a value as one short line. Hides the contents of secrets, and of Kubernetes objects, which may contain
/// secrets.
fn state(key: &[u8], value: &[u8], lease: i64, shows_values: bool) -> String {
    let text = match Object::read(value) {
        Some(object) => format!("({}, {} bytes)", shown(object.kind.as_bytes()), value.len()),
        None if !shows_values || objects::is_opaque(key, value) || is_secret(key, value) => {
            format!("({} bytes)", value.len())
        }
        None if value.len() <= UNDO_SHOWN_BYTES_MAX => quote(value),
        None => format!("{}... ({} bytes)", quote(&value[..UNDO_SHOWN_BYTES_MAX]), value.len()),
    };
    if lease == 0 { text } else { format!("{text} with lease {lease:016x}") }
}

/// Prints a progress line on standard error at intervals during long work.
pub(super) struct Progress {
    last_shown: Instant,
}

impl Progress {
    pub(super) fn new() -> Self {
        Self { last_shown: Instant::now() }
    }

    pub(super) fn show(&mut self, line: impl FnOnce() -> String) {
        if self.last_shown.elapsed() >= PROGRESS_INTERVAL {
            self.last_shown = Instant::now();
            complain(&line());
        }
    }
}
