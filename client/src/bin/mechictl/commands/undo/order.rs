//! The order of the writes, so that the controllers of Kubernetes neither delete nor replace what comes back.
//!
//! The garbage collector deletes a dependent that comes before its owner, and remembers that the owner is absent. An
//! owner that comes first makes new dependents. One transaction for both does not help: each kind has its own watch.
//!
//! In a namespace that exists, dependents come first, but without their references, and get them back once all owners
//! are there. An owner adopts them meanwhile.
//!
//! A namespace that is missing is *closed*: admission lets no controller create or change an object in it. So there
//! owners come first, then their dependents as they were, and the namespace last. Orphans would do harm: a controller
//! takes each refused adoption for a pod that is gone, and replaces those if the namespace returns before it is done.
//! A terminating namespace is closed by removing its key, which also keeps its controller from starting another pass.

use super::journal::Journal;
use super::objects::{self, Object, with_owners};
use super::plan::{Change, Ownership, Plan, Scope};
use super::report::{Left, Report};
use super::source::Pages;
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

/// When a change is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    /// Definitions of custom resources, and namespaces that exist.
    First,
    /// Keys by the longest chain of their returning dependents.
    Height(u8),
    /// Objects that cannot be read, which may have owners.
    Opaque,
    /// The objects in closed namespaces, owners first. Those that cannot be read have no height, and come last.
    Enclosed(Reverse<Option<u8>>),
    /// The closed namespaces.
    Last,
}

impl Step {
    /// Whether it writes closed namespaces, or objects in them.
    fn is_closed(self) -> bool {
        matches!(self, Self::Enclosed(_) | Self::Last)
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

/// The writing of one plan.
struct Run<'a> {
    session: &'a Session,
    keys: &'a Keys,
    plan: &'a mut Plan,
    returning: Returning,
    writer: Writer<'a>,
    pause: Duration,
}

/// Writes the whole plan. Controllers get `pause` to see one step before the next.
pub(super) async fn write(
    session: &Session,
    plan: &mut Plan,
    scope: &Scope,
    pause: Duration,
    report: &mut Report,
    journal: &mut Journal,
) -> Result<(), String> {
    let mut writer = Writer::new(session, report, journal);
    if !plan.has_objects {
        return writer.write_all(&scope.keys, plan.read()?).await;
    }

    let returning = Returning::take(plan);
    Run { session, keys: &scope.keys, plan, returning, writer, pause }.write().await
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
            if step == Step::Last {
                self.settle(&steps).await?;
            }
            self.write_step(step).await?;
        }

        if has_orphans {
            sleep(self.pause).await;
        }
        self.give_owners().await?;
        sleep(self.pause).await;
        self.check().await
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

                match Pages::new(self.session, &Keys::one(change.key.clone()), 0).next().await? {
                    Some(now) if objects::is_terminating(&now.value) => {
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
        let is_due = |change: &Change| !change.is_kept && returning.step(change) == step;
        let changes = self.plan.read()?.filter(|change| change.as_ref().map_or(true, is_due));

        if !step.is_closed() {
            self.writer.is_amending = false;
            return self.writer.write_all(self.keys, changes.map(|change| Ok(returning.orphaned(change?)))).await;
        }

        self.writer.report.written += changes.count() as u64;
        self.enforce(step).await?;
        Ok(())
    }

    /// Writes the objects of a step in closed namespaces that are not in place. Returns whether there were any.
    ///
    /// The deletion of a namespace may have gone on since the plan was made, so the plan's guards do not decide here.
    async fn enforce(&mut self, step: Step) -> Result<bool, String> {
        let mut present = Pages::new(self.session, self.keys, 0);
        let mut has_written = false;
        self.writer.is_amending = true;

        for change in self.plan.read()? {
            let change = change?;
            if self.returning.step(&change) != step || self.writer.has_left(&change.key) {
                continue;
            }

            let change = self.returning.orphaned(change);
            let now = present.find(&change.key).await?;
            match place(&change, now.as_ref()) {
                Place::Held => {}
                Place::Taken => self.writer.take_back(&change, Left::Changed),
                Place::Free => {
                    self.writer.push(Change { seen: now.map_or(0, |now| now.mod_revision), ..change }).await?;
                    has_written = true;
                }
            }
        }

        self.writer.flush().await?;
        Ok(has_written)
    }

    /// Writes again what was deleted in closed namespaces, until all of it has stayed for a pause. A pass of the
    /// namespace controller or the garbage collector that began before the undo may still have been at work.
    async fn settle(&mut self, steps: &BTreeSet<Step>) -> Result<(), String> {
        for _ in 0..UNDO_ATTEMPTS_MAX {
            let mut is_settled = true;
            for &step in steps.iter().filter(|step| matches!(step, Step::Enclosed(_))) {
                if self.enforce(step).await? {
                    complain("controllers have deleted some objects again, so these are written once more");
                    is_settled = false;
                    sleep(self.pause).await;
                }
            }
            if is_settled {
                return Ok(());
            }
        }

        // The last check reports the objects that do not stay, such as those whose owner is gone for good.
        Ok(())
    }

    /// Gives the references back. What controllers have changed in the dependents meanwhile stays.
    async fn give_owners(&mut self) -> Result<(), String> {
        self.writer.is_amending = true;
        for _ in 0..UNDO_ATTEMPTS_MAX {
            let mut present = Pages::new(self.session, self.keys, 0);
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

                let is_untouched = self.returning.orphaned(change.clone()).is_done(Some(&now));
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

    /// Reports the objects that controllers have not let stay, such as those whose owner is gone and was not undone.
    async fn check(&mut self) -> Result<(), String> {
        let mut present = Pages::new(self.session, self.keys, 0);
        for change in self.plan.read()? {
            let change = change?;
            // An object with a lease may have expired.
            let is_written = change.lease == 0 && !self.writer.has_left(&change.key);
            let Some(old) = change.object().filter(|_| is_written) else { continue };
            if !old.is_stored_in(present.find(&change.key).await?.as_ref()) {
                self.writer.take_back(&change, Left::DeletedAgain);
            }
        }
        Ok(())
    }
}

/// What a key in a closed namespace has, in place of a planned object.
enum Place {
    /// That object.
    Held,
    /// Nothing, a terminating object, or what the plan replaces.
    Free,
    /// Something that another client has written since.
    Taken,
}

fn place(change: &Change, now: Option<&KeyValue>) -> Place {
    match now {
        _ if change.is_done(now) => Place::Held,
        None => Place::Free,
        Some(record) if record.mod_revision == change.seen => Place::Free,
        Some(_) if change.object().is_some_and(|object| object.is_stored_in(now)) => Place::Held,
        Some(record) if objects::is_terminating(&record.value) => Place::Free,
        Some(_) => Place::Taken,
    }
}

impl Returning {
    /// Takes the objects and their ownerships out of the plan.
    fn take(plan: &mut Plan) -> Self {
        let uids = std::mem::take(&mut plan.returning);
        let mut ownerships = std::mem::take(&mut plan.ownerships);
        ownerships.retain(|ownership| uids.contains(&ownership.owner));

        // Each round raises every owner above its dependents. A cycle of owners ends at the bound.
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

    fn step(&self, change: &Change) -> Step {
        let is_closed = |name: &[u8]| self.closed_names.contains(&objects::hash(name));
        let Some(object) = change.object() else {
            if !change.is_opaque() {
                return Step::Height(0);
            }
            return if is_closed(objects::folder(&change.key)) { Step::Enclosed(Reverse(None)) } else { Step::Opaque };
        };

        let height = self.heights.get(&object.uid).copied().unwrap_or(0);
        match object.kind.as_str() {
            "Namespace" if is_closed(objects::name(&change.key)) => Step::Last,
            "Namespace" | "CustomResourceDefinition" => Step::First,
            _ if is_closed(&object.namespace) => Step::Enclosed(Reverse(Some(height))),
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
            // In a closed namespace, owners come first. Only a namespace that is an owner comes later.
            object.owners.iter().any(|owner| self.closed_uids.contains(owner))
        } else {
            self.is_dependent(&object)
        }
    }

    /// The change without its references, if an owner has yet to come.
    fn orphaned(&self, change: Change) -> Change {
        if !self.is_orphaned(&change) {
            return change;
        }

        let orphan = change.value.as_ref().and_then(|old| with_owners(old, None));
        Change { value: orphan.or(change.value), ..change }
    }
}
