//! The output of an undo: text, or one JSON object on each line.

use super::objects::{self, Object};
use super::old::Goal;
use super::plan::Change;
use crate::limits::{PROGRESS_INTERVAL, UNDO_SHOWN_BYTES_MAX, UNDO_SHOWN_CHANGES_MAX};
use crate::output::{complain, say, say_json};
use crate::quoting::shown;
use crate::secret::is_secret;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use mechi_text::quote::quote;
use serde::Serialize;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::num::NonZeroI64;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::Instant;

/// Why a key is *left*, that is, not restored to its old state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Left {
    Changed,
    LeaseGone,
    LeaseLive,
    TooLarge,
    CreatedAgain,
    // The others concern objects of Kubernetes.
    Terminating,
    DeletedAgain,
    Newer,
    Outside,
    Unverified,
    Unreadable,
    Stranded,
    Encrypted,
    Definition,
    Address,
    Volume,
    Reassigned,
    Dependent,
}

impl Left {
    /// The reason's name in JSON, its text, and what the user can do, if there is a flag or a command for that.
    fn describe(self) -> (&'static str, &'static str, Option<&'static str>) {
        match self {
            Self::Changed => ("changed", "it was changed meanwhile", None),
            Self::LeaseGone => (
                "lease_gone",
                "its lease is gone",
                Some("--without-leases writes keys whose lease is gone; they then never expire"),
            ),
            Self::LeaseLive => (
                "lease_live",
                "a live lease holds it or has released it, as with a lock",
                Some("--live-leases changes the keys of live leases, too; a lock may then have two holders"),
            ),
            Self::TooLarge => ("too_large", "it exceeds the server's --max-request-bytes", None),
            Self::CreatedAgain => ("created_again", "it was created again after its deletion", None),
            Self::Terminating => (
                "terminating",
                "it was already being deleted",
                Some("an earlier --to has the objects that were being deleted; --terminating writes them as they were"),
            ),
            Self::DeletedAgain => ("deleted_again", "it was deleted or replaced after the undo had written it", None),
            Self::Newer => ("newer", "it was created since, and only kubectl deletes an object safely", None),
            Self::Outside => (
                "outside",
                "it was part of the same Helm release, but not of what you named",
                Some("`mechictl undo KEY` brings back another object of the release"),
            ),
            Self::Unverified => (
                "unverified",
                "the store does not show that Kubernetes can use it today",
                Some(
                    "--kubeconfig=FILE writes the unverified objects, reads them back, and takes back those that fail",
                ),
            ),
            Self::Unreadable => (
                "unreadable",
                "Kubernetes did not return it, so it was taken back",
                Some(
                    "if an object's encryption key was retired, add it to the end of kube-apiserver's keys, and repeat",
                ),
            ),
            Self::Stranded => (
                "stranded",
                "an earlier undo has written it, and Kubernetes does not return it",
                Some(
                    "if kubectl says that it cannot decrypt an object, add its retired key, or use `mechictl del KEY`",
                ),
            ),
            Self::Encrypted => ("encrypted", "its binding is encrypted, and a wrong one could lose a volume", None),
            Self::Definition => (
                "definition",
                "its CustomResourceDefinition is gone, or lacks its version",
                Some("undo or install a CustomResourceDefinition that has the objects' version, and repeat"),
            ),
            Self::Address => ("address", "another object has its address, port or storage now", None),
            Self::Volume => ("volume", "its volume or its claim is gone, or bound to another", None),
            Self::Reassigned => ("reassigned", "it has another node, volume, claim or stored version now", None),
            Self::Dependent => ("dependent", "its owner, or an object that it needs, does not come back", None),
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
    /// What to do about the keys that were left since advice was last printed.
    advice: BTreeSet<&'static str>,
    /// The path of `--save-left`, and its file from the first object on.
    save_to: Option<PathBuf>,
    saved: Option<File>,
    /// The revision of the last write.
    pub(super) revision: i64,
}

impl Report {
    pub(super) fn new(is_json: bool, shows_all: bool, shows_values: bool, save_to: Option<PathBuf>) -> Self {
        Self {
            is_json,
            shows_values,
            shows_all,
            planned: Planned::default(),
            hidden: 0,
            written: 0,
            left: 0,
            advice: BTreeSet::new(),
            save_to,
            saved: None,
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

    /// Counts and shows a planned change.
    pub(super) fn change(&mut self, change: &Change) {
        let action = self.count(change);
        let key = &change.key;

        if self.is_json {
            say_json(KeyJson::Change {
                action,
                key: BASE64_STANDARD.encode(key),
                mod_revision: NonZeroI64::new(change.seen),
                value_bytes: change.value.as_ref().map(Bytes::len),
                lease: NonZeroI64::new(change.lease),
            });
            return;
        }
        if !self.shows_all && self.changes() > UNDO_SHOWN_CHANGES_MAX {
            self.hidden += 1;
            return;
        }

        let mut states = Vec::new();
        if let Some(now) = &change.replaced {
            states.push(state(key, now, change.replaced_lease, self.shows_values));
        }
        if let Some(old) = &change.value {
            states.push(state(key, old, change.lease, self.shows_values));
        }
        say!("{action:7}  {}  {}", shown(key), states.join(" -> "));
    }

    /// Reports a key that does not get its `old` value.
    pub(super) fn left(&mut self, key: &[u8], old: Option<&Bytes>, why: Left) -> Result<(), String> {
        let (name, text, advice) = why.describe();
        self.left += 1;
        self.advice.extend(advice);
        if self.is_json {
            say_json(KeyJson::Left { action: "left", key: BASE64_STANDARD.encode(key), reason: name });
        } else {
            say!("left     {}  {text}", shown(key));
        }

        // The owner of a dependent makes a new one.
        match old.filter(|old| objects::is_object(old) && !matches!(why, Left::Dependent | Left::DeletedAgain)) {
            Some(old) => self.save(old).map_err(|error| format!("write to --save-left: {error}")),
            None => Ok(()),
        }
    }

    /// Appends an object to the file of `--save-left`. Only its owner may read that, since objects may hold secrets.
    fn save(&mut self, value: &[u8]) -> io::Result<()> {
        let advice = match (objects::json(value), &self.save_to) {
            (Some(object), Some(path)) => {
                let file = match &mut self.saved {
                    Some(file) => file,
                    None => self.saved.insert(File::options().write(true).create_new(true).mode(0o600).open(path)?),
                };
                return file.write_all(format!("{object:#}\n").as_bytes());
            }
            (Some(_), None) => Some("--save-left=FILE saves the objects that are left as JSON, to edit for kubectl"),
            (None, Some(_)) => Some("objects that are encrypted or of an unknown kind are not saved"),
            (None, None) => None,
        };
        self.advice.extend(advice);
        Ok(())
    }

    /// Prints the totals after the list of changes. The plan goes back from revision `current` to revision `to`.
    pub(super) fn plan(&mut self, to: i64, current: i64, goal: Goal) {
        let Planned { restore, revert, delete } = self.planned;
        let left = self.left;

        if self.is_json {
            say_json(SummaryJson::Plan { to, revision: current, restore, revert, delete, left });
            return;
        }

        if self.hidden > 0 {
            say!("and {} more; --dry-run shows all", self.hidden);
        }
        self.advise();
        if self.changes() + left > 0 {
            let counts = format!("{restore} keys to restore, {revert} to revert, {delete} to delete, {left} left");
            say!("Back to revision {to}: {counts}");
        } else if goal == Goal::Missing {
            say!("Nothing to undo: no key of revision {to} is missing");
        } else {
            say!("Nothing to undo: the keys are as at revision {to}");
        }
    }

    fn advise(&mut self) {
        for advice in std::mem::take(&mut self.advice) {
            say!("{advice}");
        }
    }

    /// Says what was written.
    pub(super) fn outcome(&mut self, is_finished: bool) {
        let Self { written, left, revision, .. } = *self;
        if self.is_json {
            let revision = NonZeroI64::new(revision);
            say_json(SummaryJson::Outcome { finished: is_finished, undone: written, left, revision });
        } else {
            self.advise();
            say!("{written} keys undone, {left} left");
        }
    }
}

/// A line of JSON about one key, which is in base64.
#[derive(Serialize)]
#[serde(untagged)]
enum KeyJson {
    Change {
        action: &'static str,
        key: String,
        #[serde(skip_serializing_if = "Option::is_none")]
        mod_revision: Option<NonZeroI64>,
        #[serde(skip_serializing_if = "Option::is_none")]
        value_bytes: Option<usize>,
        #[serde(skip_serializing_if = "Option::is_none")]
        lease: Option<NonZeroI64>,
    },
    Left {
        action: &'static str,
        key: String,
        reason: &'static str,
    },
}

/// A line of JSON about all keys.
#[derive(Serialize)]
#[serde(rename_all = "lowercase")]
enum SummaryJson {
    Plan {
        to: i64,
        revision: i64,
        restore: u64,
        revert: u64,
        delete: u64,
        left: u64,
    },
    Outcome {
        finished: bool,
        undone: u64,
        left: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        revision: Option<NonZeroI64>,
    },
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
