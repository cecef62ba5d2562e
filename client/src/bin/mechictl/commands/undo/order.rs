//! Orders an undo's writes so that Kubernetes' controllers neither delete nor replace the restored objects.
//!
//! If a dependent, such as a pod, is restored before its owner, the garbage collector deletes it and remembers that the
//! owner is absent. If the owner is restored first, its controller creates new dependents. Writing both in one
//! transaction does not help, since controllers see each kind through a separate watch.
//!
//! So in a namespace that exists, we write the dependents first, as *orphans*, that is, without their owner references.
//! We restore the references once all owners are back. Until then, an owner adopts the orphans instead of creating new
//! dependents.
//!
//! We call a missing namespace *closed*, since the API server lets no controller create or change an object in it.
//! There we write the owners first, then their unmodified dependents, and the namespace last. Orphans would do harm
//! here: a controller treats each pod that it fails to adopt as gone, and replaces these pods if the namespace returns
//! during its pass. We close a terminating namespace by removing its key, which also keeps the namespace controller
//! from starting another pass.

use super::journal::Journal;
use super::layout::VOLUMES;
use super::objects::{self, Object, with_owners};
use super::plan::{Change, Ownership, Plan};
use super::report::{Left, Report};
use super::source::Pages;
use super::verify::Verifier;
use super::write::Writer;
use crate::limits::{UNDO_ATTEMPTS_MAX, UNDO_OWNER_DEPTH_MAX};
use crate::output::complain;
use crate::quoting::shown;
use crate::session::Session;
use mechi_client::Keys;
use mechi_client::proto::mvccpb::KeyValue;
use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;
use tokio::time::sleep;

/// The step in which a change is written. Steps run in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// Definitions of custom resources, and namespaces that exist.
    First,
    /// Ordinary keys and objects, dependents first. An object's *height* is the length of its longest chain of
    /// dependents.
    Height(u8),
    /// Objects that cannot be read, which may have owners.
    Opaque,
    /// The objects in closed namespaces, owners first. Those that cannot be read have no height, and come last.
    InClosedNamespace(Reverse<Option<u8>>),
    /// The closed namespaces.
    ClosedNamespaces,
    /// Volumes. Kubernetes may erase one whose claim is missing.
    Volumes,
}

impl Step {
    /// Whether it writes closed namespaces, or objects in them.
    fn is_closed(self) -> bool {
        matches!(self, Self::InClosedNamespace(_) | Self::ClosedNamespaces)
    }
}

/// The objects that the plan brings back.
struct Returning {
    uids: HashSet<u64>,
    /// For each owner among them, the length of its longest chain of dependents.
    heights: HashMap<u64, u8>,
    /// The hashed names of the closed namespaces.
    closed_names: HashSet<u64>,
    /// The uids of the closed namespaces.
    closed_uids: HashSet<u64>,
}

/// The state needed while one plan is being written.
struct Run<'a> {
    session: &'a Session,
    keys: &'a Keys,
    plan: &'a mut Plan,
    returning: Returning,
    writer: Writer<'a>,
    verifier: Verifier<'a>,
    pause: Duration,
}

/// Writes the whole plan. Waits for `pause` between steps, so that controllers see each step before the next.
pub(super) async fn write(
    verifier: Verifier<'_>,
    plan: &mut Plan,
    keys: &Keys,
    pause: Duration,
    report: &mut Report,
    journal: &mut Journal,
) -> Result<(), String> {
    let session = verifier.session;
    let mut writer = Writer::new(session, report, journal);
    if !plan.has_objects {
        return writer.write_all(keys, plan.read()?).await;
    }

    verifier.before_writes(plan, &mut writer).await?;
    let returning = Returning::take(plan);
    Run { session, keys, plan, returning, writer, verifier, pause }.write().await
}

impl Run<'_> {
    async fn write(mut self) -> Result<(), String> {
        self.close_namespaces().await?;

        let mut steps = BTreeSet::new();
        let mut has_orphans = false;
        for change in self.plan.read()? {
            let change = change?;
            steps.insert(self.returning.step(&change));
            has_orphans |= self.returning.is_orphaned(&change);
        }

        for (number, &step) in steps.iter().enumerate() {
            complain(&format!("writing objects of Kubernetes, step {} of {}", number + 1, steps.len()));
            if number > 0 && step != Step::Opaque {
                sleep(self.pause).await;
            }
            if step == Step::ClosedNamespaces {
                self.rewrite_until_stable(&steps).await?;
            }
            self.write_step(step).await?;

            let returning = &self.returning;
            let written =
                self.plan.read()?.filter(|change| change.as_ref().map_or(true, |c| returning.is_due(c, step)));
            self.verifier.read_back(written, &mut self.writer).await?;
        }

        if has_orphans {
            sleep(self.pause).await;
        }
        self.restore_owner_references().await?;
        sleep(self.pause).await;
        self.verifier.after_writes(self.plan, &mut self.writer).await?;
        self.report_deleted_again().await
    }

    /// Finds the returning namespaces that are missing or terminating, and removes the keys of the latter.
    async fn close_namespaces(&mut self) -> Result<(), String> {
        self.writer.is_amending = true;
        for _ in 0..UNDO_ATTEMPTS_MAX {
            let mut has_removed = false;
            for change in self.plan.read()? {
                let change = change?;
                let Some(old) = change.object().filter(|old| old.is_namespace() && !old.is_terminating) else {
                    continue;
                };
                if self.writer.has_left(&change.key) {
                    continue;
                }

                match Pages::present(self.session, &Keys::one(change.key.clone())).next().await? {
                    Some(now) if old.is_terminating_in(&now) => {
                        complain(&format!("{} is terminating: it is removed, and comes back last", shown(&now.key)));
                        self.writer.push(Change { key: now.key, seen: now.mod_revision, ..Change::default() }).await?;
                        has_removed = true;
                    }
                    Some(_) => {}
                    None => {
                        self.returning.closed_names.insert(objects::hash(objects::name(&change.key)));
                        self.returning.closed_uids.insert(old.uid);
                    }
                }
            }

            self.writer.flush().await?;
            if !has_removed {
                return Ok(());
            }
        }
        Err("a terminating namespace changes too often to be brought back".to_owned())
    }

    async fn write_step(&mut self, step: Step) -> Result<(), String> {
        let returning = &self.returning;
        let changes = self.plan.read()?.filter(|change| change.as_ref().map_or(true, |c| returning.is_due(c, step)));

        if !step.is_closed() {
            self.writer.is_amending = false;
            return self.writer.write_all(self.keys, changes.map(|change| Ok(returning.orphaned(change?)))).await;
        }

        for change in changes {
            self.writer.report.written += u64::from(!self.writer.has_left(&change?.key));
        }
        self.write_missing(step).await?;
        Ok(())
    }

    /// Writes the objects of `step` that are currently missing from the store. Used for closed namespaces and their
    /// contents. Returns whether it tried to write any.
    ///
    /// Kubernetes may have continued to delete the namespace since the plan was made. So each write is guarded by the
    /// key's current revision, not by the revision in the plan.
    async fn write_missing(&mut self, step: Step) -> Result<bool, String> {
        let mut present = Pages::present(self.session, self.keys);
        let mut has_written = false;
        self.writer.is_amending = true;

        for change in self.plan.read()? {
            let change = change?;
            if self.returning.step(&change) != step || self.writer.has_left(&change.key) {
                continue;
            }

            let change = self.returning.orphaned(change);
            let now = present.find(&change.key).await?;
            match occupancy(&change, now.as_ref()) {
                Occupancy::AlreadyStored => {}
                Occupancy::Taken => self.writer.uncount_and_leave(&change, Left::Changed)?,
                Occupancy::Free => {
                    self.writer.push(Change { seen: now.map_or(0, |now| now.mod_revision), ..change }).await?;
                    has_written = true;
                }
            }
        }

        self.writer.flush().await?;
        Ok(has_written)
    }

    /// Rewrites the objects in closed namespaces that were deleted again, until all of them survive one pause. Such
    /// deletions come from a pass of the namespace controller or the garbage collector that began before the undo.
    async fn rewrite_until_stable(&mut self, steps: &BTreeSet<Step>) -> Result<(), String> {
        for _ in 0..UNDO_ATTEMPTS_MAX {
            let mut is_stable = true;
            for &step in steps.iter().filter(|step| matches!(step, Step::InClosedNamespace(_))) {
                if self.write_missing(step).await? {
                    complain("controllers have deleted some objects again, so these are written once more");
                    is_stable = false;
                    sleep(self.pause).await;
                }
            }
            if is_stable {
                return Ok(());
            }
        }

        // Give up without an error. `report_deleted_again` later lists the objects that keep being deleted, such as
        // those whose owner is gone for good.
        Ok(())
    }

    /// Restores the owner references of the orphans. Keeps any other changes that controllers have made to them
    /// meanwhile.
    async fn restore_owner_references(&mut self) -> Result<(), String> {
        self.writer.is_amending = true;
        for _ in 0..UNDO_ATTEMPTS_MAX {
            let mut present = Pages::present(self.session, self.keys);
            let mut has_orphans = false;

            for change in self.plan.read()? {
                let change = change?;
                let Some(old) = change.object().filter(|old| self.returning.is_dependent(old)) else { continue };
                if self.writer.has_left(&change.key) {
                    continue;
                }
                let Some(now) = present.find(&change.key).await? else { continue };
                let lacks_owner =
                    |now: Object| now.uid == old.uid && old.owners.iter().any(|owner| !now.owners.contains(owner));
                if !Object::read(&now.value).is_some_and(lacks_owner) {
                    continue;
                }

                let is_untouched = self.returning.orphaned(change.clone()).is_in_effect(Some(&now));
                let amended = if is_untouched { None } else { with_owners(&now.value, change.value.as_deref()) };
                self.writer.push(Change { seen: now.mod_revision, value: amended.or(change.value), ..change }).await?;
                has_orphans = true;
            }

            self.writer.flush().await?;
            if !has_orphans {
                return Ok(());
            }
        }
        Err("some objects change too often to get their owners back".to_owned())
    }

    /// Reports the restored objects that controllers have deleted or replaced again, for example because their owner
    /// was not restored.
    async fn report_deleted_again(&mut self) -> Result<(), String> {
        let mut present = Pages::present(self.session, self.keys);
        for change in self.plan.read()? {
            let change = change?;
            // Skip objects with a lease, since they may simply have expired.
            let should_exist = change.lease == 0 && !self.writer.has_left(&change.key);
            let Some(old) = change.object().filter(|_| should_exist) else { continue };
            if !old.is_stored_in(present.find(&change.key).await?.as_ref()) {
                self.writer.uncount_and_leave(&change, Left::DeletedAgain)?;
            }
        }
        Ok(())
    }
}

/// What is currently stored at the key of a planned object in a closed namespace.
enum Occupancy {
    /// The planned object itself, so there is nothing to write.
    AlreadyStored,
    /// Nothing, the terminating object, or the version that the plan expects to replace. We may write the key.
    Free,
    /// Something that another client has written since.
    Taken,
}

fn occupancy(change: &Change, now: Option<&KeyValue>) -> Occupancy {
    if change.is_in_effect(now) {
        return Occupancy::AlreadyStored;
    }

    match now {
        None => Occupancy::Free,
        Some(record) if record.mod_revision == change.seen => Occupancy::Free,
        Some(_) if change.object().is_some_and(|object| object.is_stored_in(now)) => Occupancy::AlreadyStored,
        Some(record) if change.object().is_some_and(|object| object.is_terminating_in(record)) => Occupancy::Free,
        Some(_) => Occupancy::Taken,
    }
}

impl Returning {
    /// Takes the objects and their ownerships out of the plan.
    fn take(plan: &mut Plan) -> Self {
        let uids = std::mem::take(&mut plan.returning);
        let mut ownerships = std::mem::take(&mut plan.ownerships);
        ownerships.retain(|ownership| uids.contains(&ownership.owner));

        // Each round raises every owner above its dependents. The bound on rounds and heights ensures that this ends
        // even if owners form a cycle.
        let mut heights = HashMap::<u64, u8>::new();
        for _ in 0..UNDO_OWNER_DEPTH_MAX {
            for Ownership { dependent, owner } in &ownerships {
                let dependent_height = heights.get(dependent).copied().unwrap_or(0);
                let above_dependent = UNDO_OWNER_DEPTH_MAX.min(dependent_height + 1);

                let owner_height = heights.entry(*owner).or_default();
                *owner_height = above_dependent.max(*owner_height);
            }
        }

        Self { uids, heights, closed_names: HashSet::new(), closed_uids: HashSet::new() }
    }

    /// Whether `step` writes this change.
    fn is_due(&self, change: &Change, step: Step) -> bool {
        !change.is_kept && self.step(change) == step
    }

    fn step(&self, change: &Change) -> Step {
        if change.place().is_some_and(|place| place.resource == VOLUMES) {
            return Step::Volumes;
        }

        let is_closed = |name: &[u8]| self.closed_names.contains(&objects::hash(name));
        let Some(object) = change.object() else {
            if !change.is_opaque() {
                return Step::Height(0);
            }
            return if is_closed(objects::folder(&change.key)) {
                Step::InClosedNamespace(Reverse(None))
            } else {
                Step::Opaque
            };
        };

        let height = self.heights.get(&object.uid).copied().unwrap_or(0);
        match object.kind.as_str() {
            "Namespace" if is_closed(objects::name(&change.key)) => Step::ClosedNamespaces,
            "Namespace" | "CustomResourceDefinition" => Step::First,
            _ if is_closed(&object.namespace) => Step::InClosedNamespace(Reverse(Some(height))),
            _ => Step::Height(height),
        }
    }

    fn is_dependent(&self, object: &Object) -> bool {
        object.owners.iter().any(|owner| self.uids.contains(owner))
    }

    /// Whether an object is written before one of its owners.
    fn is_orphaned(&self, change: &Change) -> bool {
        let Some(object) = change.object() else { return false };
        if self.step(change).is_closed() {
            // In a closed namespace, owners are written first. The exception is an owner that is itself a closed
            // namespace, since these are written last.
            object.owners.iter().any(|owner| self.closed_uids.contains(owner))
        } else {
            self.is_dependent(&object)
        }
    }

    /// Removes the owner references from a change if one of its owners is written later.
    fn orphaned(&self, change: Change) -> Change {
        if !self.is_orphaned(&change) {
            return change;
        }

        let orphan = change.value.as_ref().and_then(|old| with_owners(old, None));
        Change { value: orphan.or(change.value), ..change }
    }
}
