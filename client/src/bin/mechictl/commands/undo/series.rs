//! What happened between the first deletion in a container and the deletion of the container itself.
//!
//! A tool such as Helm deletes the objects one by one, and the container last. Others write meanwhile. The state before
//! the first deletion lacks those writes, and the state before the last one lacks the objects. So the undo takes the
//! former, and gives each key the last value that it had before the container's own deletion began.

use super::deletion::Deletion;
use super::objects;
use super::scope::Scope;
use crate::commands::history::contains;
use crate::commands::history::events::{Event, Past, Values};
use crate::limits::UNDO_SERIES_BYTES_MAX;
use bytes::Bytes;
use mechi_client::Keys;
use mechi_client::proto::mvccpb::KeyValue;
use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct Series {
    /// The last value of each key in the container that was written during the series.
    values: BTreeMap<Bytes, Bytes>,
    /// The keys that are still to be read.
    unread: Option<Keys>,
}

impl Series {
    /// Reads the changes from the beginning of `deletion` to that of its subject.
    ///
    /// # Errors
    ///
    /// The history cannot be read, or these changes do not fit into memory.
    pub(super) async fn read(past: &Past<'_>, scope: &Scope, deletion: &Deletion) -> Result<Self, String> {
        let mut series = Self::default();
        let mut held_bytes = 0;

        let mut until = deletion.subject_revision - 1;
        while until >= deletion.revision {
            let mut values = BTreeMap::new();
            let mut add = |Event { revision, key, value, .. }: Event| {
                let is_relevant = revision >= deletion.revision && scope.covers(&key) && !objects::is_event(&key, &[]);
                if let Some(value) = value.filter(|value| is_relevant && !objects::is_terminating(value)) {
                    held_bytes += key.len() + value.len();
                    values.insert(key, value);
                }

                if held_bytes > UNDO_SERIES_BYTES_MAX {
                    let limit = UNDO_SERIES_BYTES_MAX;
                    return Err(format!(
                        "over {limit} bytes were written during the deletion: give --only-deleted --to"
                    ));
                }
                Ok(())
            };

            let span = past.read(&scope.keys, Some(until), Values::Wanted, &mut add).await?;
            if span.until < until || span.after >= deletion.revision && !span.has_older {
                return Err(format!("the history up to revision {until} was lost just now: repeat the command"));
            }

            // The spans come newest first.
            values.append(&mut series.values);
            series.values = values;
            until = span.after;
        }
        Ok(series)
    }

    pub(super) fn select(&mut self, keys: &Keys) {
        self.unread = Some(keys.clone());
    }

    /// The next record, unless its key is above `last`.
    pub(super) fn next_up_to(&mut self, last: Option<&Bytes>) -> Option<KeyValue> {
        let unread = self.unread.as_mut()?;
        let (key, value) = self.values.range::<Bytes, _>(&unread.key..).next()?;
        if !contains(unread, key) || last.is_some_and(|last| key > last) {
            return None;
        }

        if unread.end.is_empty() {
            self.unread = None;
        } else {
            unread.key = [&key[..], b"\0"].concat().into();
        }
        Some(KeyValue { key: key.clone(), value: value.clone(), ..KeyValue::default() })
    }
}
