//! Removes what is no longer needed: deleted objects after their dependents, orphans, and the stamps of empty lists.
//!
//! An owner is removed after its dependents, so its name cannot be used again while they exist. That is why owners need
//! no uid, and why an object keeps its dependents when another program rewrites or restores its key.

use crate::controller::Controller;
use crate::document::Document;
use crate::error::Result;
use crate::layout::{self, Id, STAMP, STATUS};
use crate::snapshot::{Change, Snapshot};
use crate::step::Step;
use bytes::Bytes;

/// Its subjects are objects that are being deleted or whose owner is missing.
pub(crate) struct Collector;

impl Controller for Collector {
    fn name(&self) -> &str {
        "collector"
    }

    fn discover(&mut self, change: &Change, found: &mut dyn FnMut(Id)) {
        let [old, new] = change.documents();
        if change.new.is_none() || new.is_some_and(|new| new.deleting) {
            found(change.id.clone());
        }

        // Another program may have named an owner that does not exist.
        if let Some(owner) = new.and_then(|new| new.owner.as_ref())
            && old.is_none_or(|old| old.owner.as_ref() != Some(owner))
        {
            found(layout::id(&owner.kind, &owner.name).into());
        }
    }

    fn reconcile(&mut self, step: &mut Step<'_>, subject: &str, _: Option<Bytes>) -> Result {
        let snapshot = step.snapshot;
        let exists = snapshot.entry(subject).is_some();
        if let Some(entry) = snapshot.entry(subject) {
            // The subject is named again when this changes, so there is no need to record the read.
            let Ok(document) = entry.document() else { return Ok(()) };
            if !document.deleting || !document.finalizers.is_empty() {
                return Ok(());
            }
        }

        let dependents = layout::of_owner(subject);
        let has_dependents = snapshot.members(&dependents).next().is_some();
        if !exists && !has_dependents {
            return Ok(());
        }

        step.read(subject);
        step.guard_list(&dependents);
        let is_deleting = |document: &Document| document.deleting;
        for dependent in snapshot.members(&dependents).filter(|entry| !entry.document().is_ok_and(is_deleting)) {
            step.delete_id(&dependent.id)?;
            step.checkpoint()?;
        }
        if !has_dependents {
            step.put(subject, None)?;
        }
        Ok(())
    }
}

/// Its subjects are lists.
pub(crate) struct Sweeper;

impl Controller for Sweeper {
    fn name(&self) -> &str {
        "sweeper"
    }

    fn discover(&mut self, change: &Change, found: &mut dyn FnMut(Id)) {
        let [Some(old), new] = change.documents() else { return };
        if new.is_some_and(|new| new.labels == old.labels && new.owner == old.owner) {
            return;
        }
        for list in layout::lists(&change.id, old) {
            found(list.into());
        }
    }

    fn review(&mut self, snapshot: &Snapshot, found: &mut dyn FnMut(Id)) {
        for path in snapshot.stamp_paths() {
            found(layout::split(path).1.into());
        }
    }

    fn reconcile(&mut self, step: &mut Step<'_>, list: &str, _: Option<Bytes>) -> Result {
        let stamps = [STAMP, STATUS].map(|stamp| format!("{stamp}{list}"));
        let is_swept = stamps.iter().all(|stamp| step.snapshot.stamp(stamp) == 0);
        if is_swept || step.snapshot.members(list).next().is_some() {
            return Ok(());
        }

        for stamp in &stamps {
            step.guard_stamp(stamp);
            step.record.write(stamp, None);
        }
        Ok(())
    }
}
