//! Finds the revision at which the last deletion of some keys began.
//!
//! Kubernetes deletes in two steps: it gives an object a `deletionTimestamp`, and removes its key later. In between,
//! controllers delete the objects that it contains or owns. So the deletion of a key begins with that timestamp, or
//! else with its removal.
//!
//! For a prefix, one deletion may consist of many revisions that each began to delete some keys. To find its start, we
//! walk backwards from the last such revision, and stop:
//! - at the last write to any of the keys deleted so far, since restoring an earlier state would lose that write;
//! - at a long pause between two of these revisions;
//! - at a revision that deleted one key, if the next revision deleted several. A loop that deletes keys one by one
//!   would not do that, so these are separate actions.
//!
//! The deletion of a container may have begun with its objects. We walk backwards through those without an owner, since
//! controllers delete the others all the time, and stop at a long pause or at the container's creation. Writes do not
//! stop this walk; see [`super::series`].

use super::objects::{self, Object, hash};
use super::scope::Scope;
use crate::commands::history::events::{Event, Past, Span, Values};
use crate::limits::{UNDO_DELETION_GAP_MAX, UNDO_SEARCHED_CHANGES_MAX};
use crate::session::Session;
use bytes::Bytes;
use std::collections::HashMap;

/// The beginning of a deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Deletion {
    pub(super) revision: i64,
    /// For a container, the revision at which its own deletion began; otherwise `revision`.
    pub(super) subject_revision: i64,
    /// The Unix time of `revision` in milliseconds; 0 if unknown.
    pub(super) wall_ms: i64,
    /// For several keys: the newest earlier revision that also began to delete keys, but is not part of this deletion.
    pub(super) earlier: Option<i64>,
    /// For several keys: set if the deletion may have begun before the history that we searched. Holds the last
    /// revision that we have not seen.
    pub(super) unseen_until: Option<i64>,
}

/// What the cluster's history shows of the deletions after a revision.
pub(super) enum Since {
    NoDeletion,
    /// The last deletion was at this revision.
    Deletion(i64),
    /// The changes up to this revision are compacted, and may have included a deletion.
    Unknown(i64),
}

/// Finds the last deletion up to revision `until`. If the scope has a *subject*, that is, names a container or a single
/// key, this is the deletion of that subject. Otherwise it is the deletion of any of the scope's keys. Also returns the
/// last revision that was searched.
///
/// # Errors
///
/// If the history cannot be read, or has a gap after the last deletion that it shows.
pub(super) async fn find(
    past: &Past<'_>,
    scope: &Scope,
    until: Option<i64>,
) -> Result<(Option<Deletion>, i64), String> {
    let (mut search, mut span) = Search::read(past, scope, until).await?;
    let seen_until = span.until;

    // The history is read in spans, one for each backup. Go back to the newest span that contains a deletion.
    while search.last_ending().is_none() {
        if !span.has_older {
            return Ok((None, seen_until));
        }
        let gap_end = span.after;
        (search, span) = Search::read(past, scope, Some(gap_end)).await?;
        if span.until < gap_end {
            return Err(format!(
                "the last deletion may be among the revisions {} to {gap_end}, which no backup has. The last state \
                 before them is that of --to={}",
                span.until + 1,
                span.until
            ));
        }
    }

    // The deletion may have begun in an older span.
    let mut deletion = search.finish(span.after);
    while span.has_older && deletion.as_ref().is_some_and(|deletion| deletion.unseen_until.is_some()) {
        let (older, older_span) = Search::read(past, scope, Some(span.after)).await?;
        if older_span.until < span.after {
            break;
        }

        let has_endings = !older.endings.is_empty();
        search = older.followed_by(search)?;
        span = older_span;
        deletion = search.finish(span.after);
        if !has_endings && scope.container.is_none() {
            break;
        }
    }
    Ok((deletion, seen_until))
}

/// Looks in the cluster's history for a deletion after `revision`.
pub(super) async fn since(session: &Session, scope: &Scope, revision: i64) -> Result<Since, String> {
    let (search, span) = Search::read(&Past::Cluster(session), scope, None).await?;

    Ok(match search.last_ending().filter(|ending| ending.revision > revision) {
        Some(ending) => Since::Deletion(ending.revision),
        None if span.after > revision => Since::Unknown(span.after),
        None => Since::NoDeletion,
    })
}

/// The state of a key after the events that the search has seen so far.
#[derive(Clone, Copy)]
enum KeyState {
    /// The key was last written at this revision.
    Written { revision: i64, has_owner: bool },
    /// Its deletion has begun or is over.
    Ended,
}

/// The change that began to delete a key.
#[derive(Clone, Copy)]
struct Ending {
    revision: i64,
    wall_ms: i64,
    key_hash: u64,
    /// The last revision that had written the key; 0 if that is not in the history.
    last_write: i64,
    is_subject: bool,
    /// Whether the history shows that the object had an owner.
    has_owner: bool,
}

/// A revision that began to delete keys.
#[derive(Clone, Copy)]
struct Step {
    revision: i64,
    wall_ms: i64,
    keys: u64,
    /// The last revision that had written any of these keys; 0 if that is not in the history.
    last_write: i64,
}

/// Collects the endings in one span of the history. It takes the events oldest first.
struct Search<'a> {
    scope: &'a Scope,
    subject: Option<Bytes>,
    /// The state of each key seen so far, by the key's hash.
    key_states: HashMap<u64, KeyState>,
    endings: Vec<Ending>,
    /// The revisions that wrote the subject while it was not terminating.
    subject_writes: Vec<i64>,
    /// The time of the first change, to any key; 0 if unknown.
    oldest_ms: i64,
}

impl<'a> Search<'a> {
    fn new(scope: &'a Scope) -> Self {
        let subject = scope.subject();
        Self {
            scope,
            subject,
            key_states: HashMap::new(),
            endings: Vec::new(),
            subject_writes: Vec::new(),
            oldest_ms: 0,
        }
    }

    /// Reads the newest span of the history up to `until`, and collects its endings.
    async fn read(past: &Past<'_>, scope: &'a Scope, until: Option<i64>) -> Result<(Self, Span), String> {
        let mut search = Self::new(scope);
        let span = past.read(&scope.keys, until, Values::Wanted, &mut |event| search.add(event)).await?;
        Ok((search, span))
    }

    fn add(&mut self, Event { revision, wall_ms, key, value, .. }: Event) -> Result<(), String> {
        if self.oldest_ms == 0 {
            self.oldest_ms = wall_ms;
        }

        let is_subject = self.subject.as_ref() == Some(&key);
        // Ignore Kubernetes' Event objects. They expire all the time, and would hide the deletion that the user means.
        let is_relevant = is_subject || self.scope.covers(&key) && !objects::is_event(&key, &[]);
        if !is_relevant {
            return Ok(());
        }
        self.check_limit()?;

        let key_hash = hash(&key);
        let object = value.as_deref().and_then(Object::read);
        let has_owner = object.as_ref().is_some_and(|object| !object.owners.is_empty());
        let is_mark = object.is_some_and(|object| object.is_terminating);
        if value.is_none() || is_mark {
            self.end(Ending { revision, wall_ms, key_hash, last_write: 0, is_subject, has_owner });
            return Ok(());
        }

        self.key_states.insert(key_hash, KeyState::Written { revision, has_owner });
        if is_subject {
            self.subject_writes.push(revision);
        }
        Ok(())
    }

    /// Records an ending with the last write of its key, unless the key's deletion has begun already.
    fn end(&mut self, ending: Ending) {
        match self.key_states.insert(ending.key_hash, KeyState::Ended) {
            Some(KeyState::Ended) => {}
            Some(KeyState::Written { revision, has_owner }) => {
                self.endings.push(Ending { last_write: revision, has_owner, ..ending });
            }
            None => self.endings.push(ending),
        }
    }

    /// Appends the endings of the span that follows this one without a gap.
    fn followed_by(mut self, newer: Self) -> Result<Self, String> {
        self.subject_writes.extend(newer.subject_writes);
        if self.oldest_ms == 0 {
            self.oldest_ms = newer.oldest_ms;
        }

        for ending in newer.endings {
            self.check_limit()?;
            if ending.last_write > 0 {
                let written = KeyState::Written { revision: ending.last_write, has_owner: ending.has_owner };
                self.key_states.insert(ending.key_hash, written);
            }
            self.end(ending);
        }
        Ok(self)
    }

    fn check_limit(&self) -> Result<(), String> {
        if self.key_states.len().max(self.endings.len()).max(self.subject_writes.len()) >= UNDO_SEARCHED_CHANGES_MAX {
            return Err(format!("more than {UNDO_SEARCHED_CHANGES_MAX} keys have changed: name fewer, or give --to"));
        }
        Ok(())
    }

    /// The last ending of the subject, or of any key if there is no subject.
    fn last_ending(&self) -> Option<&Ending> {
        self.endings.iter().rfind(|ending| ending.is_subject || self.subject.is_none())
    }

    /// Determines the last deletion from the collected endings. The search has covered the revisions above `after`.
    fn finish(&self, after: i64) -> Option<Deletion> {
        let last = self.last_ending()?;
        if self.scope.whole_container().is_some() {
            return Some(self.finish_container(last, after));
        }

        let steps = self.steps(last.revision);
        let mut first = steps.len() - 1;
        let mut last_write = steps[first].last_write;
        while first > 0 && steps[first - 1].is_same_deletion_as(&steps[first], last_write) {
            first -= 1;
            last_write = last_write.max(steps[first].last_write);
        }

        let Step { revision, wall_ms, .. } = steps[first];
        let is_one_key = self.scope.is_one_key();
        let earlier = first.checked_sub(1).filter(|_| !is_one_key).map(|position| steps[position].revision);
        let may_have_begun_earlier = !is_one_key && first == 0 && last_write == 0 && after > 1;
        let unseen_until = may_have_begun_earlier.then_some(after);
        Some(Deletion { revision, subject_revision: revision, wall_ms, earlier, unseen_until })
    }

    /// Walks back from the container's `own` ending.
    fn finish_container(&self, own: &Ending, after: i64) -> Deletion {
        let predecessor = self.endings.iter().rfind(|ending| ending.is_subject && ending.revision < own.revision);
        let created = predecessor.and_then(|ended| self.subject_writes.iter().find(|write| **write > ended.revision));
        let lifetime = created.map_or(0, |created| created + 1)..own.revision;

        let mut first = own;
        let mut earlier = None;
        for ending in
            self.endings.iter().rev().filter(|ending| lifetime.contains(&ending.revision) && !ending.has_owner)
        {
            if is_long_pause(ending.wall_ms, first.wall_ms) {
                earlier = Some(ending.revision);
                break;
            }
            first = ending;
        }

        let has_seen_beginning = created.is_some() || earlier.is_some() || is_long_pause(self.oldest_ms, first.wall_ms);
        let unseen_until = (!has_seen_beginning && after > 1).then_some(after);
        let Ending { revision, wall_ms, .. } = *first;
        Deletion { revision, subject_revision: own.revision, wall_ms, earlier, unseen_until }
    }

    /// The endings up to a revision, grouped by their revisions.
    fn steps(&self, until: i64) -> Vec<Step> {
        let count = self.endings.partition_point(|ending| ending.revision <= until);
        let step = |endings: &[Ending]| Step {
            revision: endings[0].revision,
            wall_ms: endings[0].wall_ms,
            keys: endings.len() as u64,
            last_write: endings.iter().map(|ending| ending.last_write).max().unwrap_or(0),
        };
        self.endings[..count].chunk_by(|a, b| a.revision == b.revision).map(step).collect()
    }
}

impl Step {
    /// Whether this step belongs to the same deletion as the `next` step. `last_write` is the revision of the latest
    /// write to the keys that `next` and the later steps delete.
    fn is_same_deletion_as(&self, next: &Self, last_write: i64) -> bool {
        let is_separate_action = self.keys == 1 && next.keys > 1;
        self.revision > last_write && !is_long_pause(self.wall_ms, next.wall_ms) && !is_separate_action
    }
}

/// Whether two changes are known to be too far apart for one deletion.
fn is_long_pause(earlier_ms: i64, later_ms: i64) -> bool {
    earlier_ms > 0 && later_ms - earlier_ms > UNDO_DELETION_GAP_MAX.as_millis() as i64
}

#[cfg(test)]
mod tests {
    use super::super::scope::Container;
    use super::*;
    use mechi_client::Keys;

    /// The revision at which the last deletion began. The words of `script` are the revisions 2, 3, ...: `+` writes the
    /// keys that follow it, `~` makes them terminate, `-` removes them, and `z` waits an hour. `*` writes them with
    /// an owner. `N` is the namespace.
    fn begin(script: &str, namespace: Option<&str>) -> Option<i64> {
        let scope = Scope {
            keys: Keys::prefix("/registry/"),
            container: namespace.map(|name| Container::namespace(b"/registry/".to_vec(), name)),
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
                "*" => Some(r#"{"kind":"K","metadata":{"uid":"u","ownerReferences":[{"uid":"o"}]}}"#),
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
    fn the_deletion_of_a_namespace_begins_with_its_timestamp_or_with_the_objects_just_before() {
        let begin = |script| begin(script, Some("shop"));
        assert_eq!(begin("+Nab -a"), None);
        assert_eq!(begin("+Nab -a z ~N +b -b ~N -N"), Some(5));
        assert_eq!(begin("+Nabc -a +b -b -c ~N -N"), Some(3), "a chart is uninstalled while controllers write");
        assert_eq!(begin("+N *a -a ~N"), Some(5), "a controller has replaced a pod");
        assert_eq!(begin("+Na ~N -a -N +N ~N"), Some(7), "the objects of its predecessor are not its own");
        assert_eq!(begin("+Na ~N -a -N ~N -N"), Some(3), "it was brought back while terminating");
        assert_eq!(begin("+N ~N -N +N ~N"), Some(6));
        assert_eq!(begin("+Nab -a -b -N"), Some(3), "its keys were removed directly");
    }
}
