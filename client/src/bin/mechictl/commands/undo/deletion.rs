//! Finds the revision at which the last deletion of some keys began.
//!
//! Kubernetes deletes in two steps: it gives an object a `deletionTimestamp`, and removes its key later. In between,
//! controllers delete what it holds. So the deletion of a key begins with that timestamp, or else with its removal.
//!
//! For a prefix, a deletion is a run of revisions that began to delete keys. Going back from the last, the run ends:
//! - at the last write of a key that it has deleted, since an earlier state would lack that write;
//! - at a long pause;
//! - at a revision that deleted one key, if the next one deleted several, which a loop over keys does not do.

use super::objects::{self, hash};
use super::plan::Scope;
use crate::commands::history::events::{Event, Past, Values};
use crate::limits::{UNDO_DELETION_GAP_MAX, UNDO_SEARCHED_CHANGES_MAX};
use bytes::Bytes;
use std::collections::HashMap;

/// The beginning of a deletion.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Deletion {
    pub(super) revision: i64,
    /// 0 if it is unknown.
    pub(super) wall_ms: i64,
    /// The last revision before it that began to delete other keys of a prefix.
    pub(super) earlier: Option<i64>,
    /// For a prefix: the history has no changes up to this revision, and nothing rules out that it began there.
    pub(super) unseen_until: Option<i64>,
}

/// Finds the last deletion up to `until`: that of the scope's subject, or of any of its keys if it has none.
pub(super) async fn find(past: &Past<'_>, scope: &Scope, mut until: Option<i64>) -> Result<Option<Deletion>, String> {
    loop {
        let mut search = Search::new(scope);
        let span = past.read(&scope.keys, until, Values::Wanted, &mut |event| search.add(event)).await?;

        let deletion = search.finish(span.after);
        if deletion.is_some() || !span.has_older {
            return Ok(deletion);
        }
        until = Some(span.after);
    }
}

/// What is known of a key.
#[derive(Clone, Copy)]
enum Life {
    /// This revision has last written it.
    Written(i64),
    /// Its deletion has begun or is over.
    Ended,
}

/// A revision that began to delete keys.
#[derive(Clone, Copy)]
struct Step {
    revision: i64,
    wall_ms: i64,
    keys: u64,
    /// The last revision that had written one of them; 0 if that is not in the history.
    written: i64,
}

/// Takes the events of one span, oldest first.
struct Search<'a> {
    scope: &'a Scope,
    subject: Option<Bytes>,
    /// By the hash of the key.
    lives: HashMap<u64, Life>,
    steps: Vec<Step>,
    /// The position of the step that last began to delete the subject, and whether it set a `deletionTimestamp`.
    subject_step: Option<(usize, bool)>,
}

impl<'a> Search<'a> {
    fn new(scope: &'a Scope) -> Self {
        Self { scope, subject: scope.subject(), lives: HashMap::new(), steps: Vec::new(), subject_step: None }
    }

    fn add(&mut self, Event { revision, wall_ms, key, value, .. }: Event) -> Result<(), String> {
        let is_subject = self.subject.as_ref() == Some(&key);
        let is_inside = self.scope.namespace.as_ref().is_none_or(|name| objects::folder(&key) == name.as_bytes());
        // Events expire all the time.
        let is_relevant = is_subject || is_inside && !objects::is_event(&key, &[]);
        if !is_relevant {
            return Ok(());
        }
        if self.lives.len().max(self.steps.len()) >= UNDO_SEARCHED_CHANGES_MAX {
            return Err(format!("more than {UNDO_SEARCHED_CHANGES_MAX} keys have changed: name fewer, or give --to"));
        }

        if value.as_ref().is_some_and(|value| !objects::is_terminating(value)) {
            self.lives.insert(hash(&key), Life::Written(revision));
            return Ok(());
        }
        let written = match self.lives.insert(hash(&key), Life::Ended) {
            Some(Life::Ended) => return Ok(()),
            Some(Life::Written(written)) => written,
            None => 0,
        };

        match self.steps.last_mut() {
            Some(step) if step.revision == revision => {
                step.keys += 1;
                step.written = step.written.max(written);
            }
            _ => self.steps.push(Step { revision, wall_ms, keys: 1, written }),
        }
        if is_subject {
            self.subject_step = Some((self.steps.len() - 1, value.is_some()));
        }
        Ok(())
    }

    /// The last deletion in a span that has the changes `after` a revision.
    fn finish(self, after: i64) -> Option<Deletion> {
        let last = match (&self.subject, self.subject_step) {
            (Some(_), Some((position, true))) => {
                let Step { revision, wall_ms, .. } = self.steps[position];
                return Some(Deletion { revision, wall_ms, earlier: None, unseen_until: None });
            }
            // The keys of a namespace may have been removed directly, and its own last.
            (Some(_), Some((position, false))) => position,
            (Some(_), None) => return None,
            (None, _) => self.steps.len().checked_sub(1)?,
        };

        let mut first = last;
        let mut written = self.steps[last].written;
        while first > 0 && self.steps[first - 1].leads_to(&self.steps[first], written) {
            first -= 1;
            written = written.max(self.steps[first].written);
        }

        let Step { revision, wall_ms, .. } = self.steps[first];
        let is_one_key = self.scope.keys.end.is_empty();
        let earlier = first.checked_sub(1).filter(|_| !is_one_key).map(|position| self.steps[position].revision);
        let is_open_ended = !is_one_key && first == 0 && written == 0 && after > 1;
        Some(Deletion { revision, wall_ms, earlier, unseen_until: is_open_ended.then_some(after) })
    }
}

impl Step {
    /// Whether it is part of a deletion that goes on with `next`, and whose keys were last `written` at a revision.
    fn leads_to(&self, next: &Self, written: i64) -> bool {
        let is_long_ago = self.wall_ms > 0 && next.wall_ms - self.wall_ms > UNDO_DELETION_GAP_MAX.as_millis() as i64;
        let is_another_kind = self.keys == 1 && next.keys > 1;
        self.revision > written && !is_long_ago && !is_another_kind
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_client::Keys;

    /// The revision at which the last deletion began. The words of `script` are the revisions 2, 3, ...: `+` writes the
    /// keys that follow it, `~` makes them terminate, `-` removes them, and `z` waits an hour. `N` is the namespace.
    fn begin(script: &str, namespace: Option<&str>) -> Option<i64> {
        let scope = Scope {
            keys: Keys::prefix("/registry/"),
            namespace: namespace.map(str::to_owned),
            only_deleted: false,
            without_leases: false,
            live_leases: false,
            terminating: false,
        };
        let mut search = Search::new(&scope);
        let mut wall_ms = 1;

        for (revision, word) in (2..).zip(script.split(' ')) {
            let (action, names) = word.split_at(1);
            let value = match action {
                "+" => Some(r#"{"kind":"K","metadata":{"uid":"u"}}"#),
                "~" => Some(r#"{"kind":"K","metadata":{"uid":"u","deletionTimestamp":"now"}}"#),
                _ => None,
            };
            wall_ms += if action == "z" { 3_600_000 } else { 1 };
            for name in names.chars() {
                let key = if name == 'N' { "namespaces/shop".to_owned() } else { format!("pods/shop/{name}") };
                let key = format!("/registry/{key}").into();
                search
                    .add(Event { revision, wall_ms, author: String::new(), key, value: value.map(Bytes::from) })
                    .unwrap();
            }
        }
        search.finish(1).map(|deletion| deletion.revision)
    }

    #[test]
    fn the_deletion_of_a_prefix_is_the_last_run_of_deletions() {
        assert_eq!(begin("+a +b", None), None);
        assert_eq!(begin("+abc -a +x -b +x -c +x", None), Some(3), "others go on writing");
        assert_eq!(begin("+abc -a +b -b -c", None), Some(5), "an earlier state lacks a write");
        assert_eq!(begin("+abc -a z -b -c", None), Some(5));
        assert_eq!(begin("+abc -a -bc", None), Some(4));
        assert_eq!(begin("+abcde -ab -cd -e", None), Some(3));
        assert_eq!(begin("+ab ~a ~b ~a z -a -b", None), Some(3));
    }

    #[test]
    fn the_deletion_of_a_namespace_begins_with_its_timestamp() {
        let begin = |script| begin(script, Some("shop"));
        assert_eq!(begin("+Nab -a"), None);
        assert_eq!(begin("+Nab -a ~N +b -b ~N -N"), Some(4));
        assert_eq!(begin("+Na ~N -a -N ~N -N"), Some(3), "it was brought back while terminating");
        assert_eq!(begin("+N ~N -N +N ~N"), Some(6));
        assert_eq!(begin("+Nab -a -b -N"), Some(3), "its keys were removed directly");
    }
}
