//! Compares the old state with the present keys, and decides for each key whether it is written, left or ignored.
//!
//! | old state | now | [`Goal::Missing`] | [`Goal::State`] |
//! | --- | --- | --- | --- |
//! | a key | missing, or being deleted | written | written |
//! | a key | changed | ignored | written |
//! | a key | created again | left | written; an object of Kubernetes is left |
//! | none | a key | ignored | deleted; an object of Kubernetes is left |
//!
//! So no object of Kubernetes is deleted or replaced by another. That would skip its finalizers, and could make
//! Kubernetes erase its volume.

use super::conflicts::Checker;
use super::encodings::Encodings;
use super::layout::{self, Place, Roots};
use super::namespaces::Namespaces;
use super::objects::{self, Object};
use super::old::{Goal, Old};
use super::plan::{Change, Plan};
use super::read_back::Api;
use super::releases::Releases;
use super::report::{Left, Progress, Report};
use super::scope::Scope;
use super::source::{Pages, retried};
use crate::limits::UNDO_LEASES_MAX;
use crate::output::complain;
use crate::quoting::shown;
use crate::session::Session;
use bytes::Bytes;
use mechi_client::Keys;
use mechi_client::proto::mvccpb::KeyValue;
use std::collections::{HashMap, HashSet};

/// Makes the plan, and reports each difference.
///
/// # Errors
///
/// The scope matches no key, its objects would not stay, or a state cannot be read.
pub(super) async fn plan(
    session: &Session,
    api: Option<&Api>,
    mut old: Old,
    scope: &Scope,
    report: &mut Report,
) -> Result<Plan, String> {
    let mut planner = Planner::new(session, api, scope, &mut old, report).await?;
    let mut progress = Progress::new();
    let mut compared_count = 0_u64;

    // Both states are sorted by key, so walk through them side by side.
    old.select(&scope.keys);
    let mut present = Pages::present(session, &scope.keys);
    let mut next_old = old.next().await?;
    let mut next_present = present.next().await?;
    while let Some(key) = next_old.iter().chain(&next_present).map(|record| record.key.clone()).min() {
        let then = next_old.take_if(|record| record.key == key);
        if then.is_some() {
            next_old = old.next().await?;
        }
        let now = next_present.take_if(|record| record.key == key);
        if now.is_some() {
            next_present = present.next().await?;
        }

        compared_count += 1;
        progress.show(|| format!("compared {compared_count} keys"));
        tokio::task::consume_budget().await;

        if planner.covers(&key) {
            planner.compare(key, then.as_ref(), now.as_ref()).await?;
        } else if let (Some(then), None) = (then, now) {
            planner.releases.add_outside(then)?;
        }
    }

    planner.check_selection(old.revision()).await?;
    planner.finish().await
}

struct Planner<'a> {
    session: &'a Session,
    api: Option<&'a Api>,
    scope: &'a Scope,
    goal: Goal,
    /// See [`Old::shared_until`].
    shared_until: i64,
    report: &'a mut Report,
    /// The changes, before they are checked for conflicts.
    draft: Plan,

    container: Fate,
    releases: Releases,
    encodings: Encodings<'a>,
    has_matched: bool,
    roots: Roots,
    namespaces: Namespaces,
    /// Whether a lease exists, by its id.
    leases: HashMap<i64, bool>,
    /// The hashed uids of the old objects that neither exist nor come back.
    gone: HashSet<u64>,
    /// The number of objects whose deletion had begun before the one that is undone.
    skipped_count: u64,
}

/// What has become of the scope's container.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Fate {
    /// It is not terminating, or the scope has no container.
    AtRest,
    /// It is terminating, so all its objects are being deleted, even those that are unchanged.
    BeingEmptied,
    /// Another object with its name is terminating.
    SuccessorTerminating,
}

impl Fate {
    async fn of(session: &Session, api: Option<&Api>, scope: &Scope, old: &mut Old) -> Result<Self, String> {
        let Some(container) = scope.whole_container() else { return Ok(Self::AtRest) };
        let keys = Keys::one(container.key.clone());
        old.select(&keys);
        let then = old.next().await?;
        let now = Pages::present(session, &keys).next().await?;
        let Some(now) = now.filter(|now| then.as_ref().is_none_or(|then| then.value != now.value)) else {
            return Ok(Self::AtRest);
        };

        let is_terminating = match (objects::encryption_key(&now.value), api) {
            (None, _) => objects::is_terminating(&now.value),
            (Some(_), Some(api)) => !api.require(container.place()).await?["metadata"]["deletionTimestamp"].is_null(),
            (Some(_), None) => {
                let what = scope.describe();
                return Err(format!(
                    "{what} is encrypted and has changed, so it may be terminating: give --kubeconfig"
                ));
            }
        };

        Ok(match then {
            _ if !is_terminating => Self::AtRest,
            Some(then) if is_same(&then, &now, old.shared_until) => Self::BeingEmptied,
            _ => Self::SuccessorTerminating,
        })
    }
}

impl<'a> Planner<'a> {
    async fn new(
        session: &'a Session,
        api: Option<&'a Api>,
        scope: &'a Scope,
        old: &mut Old,
        report: &'a mut Report,
    ) -> Result<Self, String> {
        Ok(Self {
            session,
            api,
            scope,
            goal: old.goal,
            shared_until: old.shared_until,
            report,
            draft: Plan::new()?,
            container: Fate::of(session, api, scope, old).await?,
            releases: Releases::default(),
            encodings: Encodings::new(session, old.shared_until),
            has_matched: false,
            roots: Roots::default(),
            namespaces: Namespaces::default(),
            leases: HashMap::new(),
            gone: HashSet::new(),
            skipped_count: 0,
        })
    }

    /// Whether the undo is about `key`. A definition that is merely reverted has lost none of its objects.
    fn covers(&self, key: &[u8]) -> bool {
        match &self.scope.container {
            Some(container) if !container.is_namespace() && self.goal == Goal::State => container.key == key,
            _ => self.scope.covers(key),
        }
    }

    /// Plans one key, from its old state `then` and its present state `now`.
    async fn compare(&mut self, key: Bytes, then: Option<&KeyValue>, now: Option<&KeyValue>) -> Result<(), String> {
        self.has_matched = true;
        if objects::folder(&key) == layout::NAMESPACES && (is_terminating(then) || is_terminating(now)) {
            self.namespaces.add_terminating(&key);
        }

        let mut change = Change {
            key,
            seen: now.map_or(0, |now| now.mod_revision),
            value: then.map(|then| then.value.clone()),
            lease: then.map_or(0, |then| then.lease),
            replaced: now.map(|now| now.value.clone()),
            replaced_lease: now.map_or(0, |now| now.lease),
            ..Change::default()
        };
        change.is_kept = change.is_in_effect(now);
        if change.is_kept && self.shared_until > 0 && now.is_some_and(|now| now.create_revision > self.shared_until) {
            self.check_restored(&change).await?;
        }
        if let Some(then) = then.filter(|_| self.scope.container.is_some() && self.is_lost(now)) {
            self.releases.add_inside(&then.value);
        }
        if !self.is_wanted(&change, then, now)? {
            return Ok(());
        }

        let Some(mut change) = self.respect_leases(change, now).await? else { return Ok(()) };
        if change.value.as_ref().is_some_and(|value| objects::is_object(value)) {
            change.root_bytes = self.root_bytes(&change).await?;
            change.is_returning = self.is_lost(now);
        }
        if change.is_returning && !change.is_kept {
            self.namespaces.add_returning(&change, &self.scope.keys)?;
        }
        self.draft.add(&change)
    }

    /// Checks an encrypted object that an earlier undo has written, since that one may have been killed before it read
    /// the object back. It is only reported: a failure of kubectl must not delete an object that is in use by now.
    async fn check_restored(&mut self, change: &Change) -> Result<(), String> {
        let Some(value) = change.value.as_ref().filter(|value| objects::encryption_key(value).is_some()) else {
            return Ok(());
        };
        let root = &change.key[..self.root_bytes(change).await? as usize];
        let Some(place) = Place::parse(root, &change.key).filter(|_| !root.is_empty()) else { return Ok(()) };
        if self.encodings.is_proven(place, value).await? {
            return Ok(());
        }

        match self.api {
            None => self.leave(change, Left::Unverified),
            Some(api) if api.get(place.resource, place.namespace, &[place.name]).await?.is_empty() => {
                self.leave(change, Left::Stranded)
            }
            Some(_) => Ok(()),
        }
    }

    /// Whether a key is missing, or its deletion is in progress.
    fn is_lost(&self, now: Option<&KeyValue>) -> bool {
        now.is_none() || is_terminating(now) || self.container == Fate::BeingEmptied
    }

    /// Applies the module's table. Reports a key that is left.
    fn is_wanted(&mut self, change: &Change, then: Option<&KeyValue>, now: Option<&KeyValue>) -> Result<bool, String> {
        if change.is_kept {
            return Ok(self.container == Fate::BeingEmptied && !is_terminating(then));
        }
        let is_object = then.into_iter().chain(now).any(|record| objects::is_object(&record.value));
        let may_replace = self.goal == Goal::State && !is_object;

        // Kubernetes would only finish the deletion of an object that was already terminating.
        if is_terminating(then) && !self.scope.terminating {
            match self.goal {
                Goal::Missing => self.skipped_count += 1,
                Goal::State => self.leave(change, Left::Terminating)?,
            }
            return Ok(false);
        }

        match (then, now) {
            // An older table of kube-apiserver's allocators would free the addresses of newer Services.
            (_, Some(now)) if objects::is_bitmap(&now.key, &now.value) => Ok(false),
            (Some(_), None) => Ok(true),
            (None, _) if self.goal == Goal::State && is_object => self.leave(change, Left::Newer).map(|()| false),
            (None, _) => Ok(may_replace),
            (Some(then), Some(now)) if !may_replace && !is_same(then, now, self.shared_until) => {
                self.gone.extend(change.object().map(|object| object.uid));
                self.leave(change, Left::CreatedAgain).map(|()| false)
            }
            (Some(_), Some(_)) => Ok(self.is_lost(now) || self.goal == Goal::State),
        }
    }

    /// Reports a key as left. Events are no loss, since they expire anyway.
    fn leave(&mut self, change: &Change, why: Left) -> Result<(), String> {
        let value = change.value.as_ref().or(change.replaced.as_ref());
        if value.is_some_and(|value| objects::is_event(&change.key, value)) {
            return Ok(());
        }
        self.report.left(&change.key, change.value.as_ref(), why)
    }

    async fn root_bytes(&mut self, change: &Change) -> Result<u32, String> {
        let root = match &self.scope.container {
            Some(container) => Some(&container.root[..]),
            None => {
                let namespace = change.object().map(|object| object.namespace);
                self.roots.of(self.session, &change.key, namespace.as_deref()).await?
            }
        };
        Ok(root.map_or(0, |root| root.len() as u32))
    }

    /// Applies the rules for keys with leases. Returns the change, without its lease if that is gone, or `None` if the
    /// key is not to be written.
    async fn respect_leases(&mut self, mut change: Change, now: Option<&KeyValue>) -> Result<Option<Change>, String> {
        if change.is_kept {
            return Ok(Some(change));
        }
        let lease = change.lease;
        let is_lease_gone = lease != 0 && !self.lease_exists(lease).await?;
        let is_lease_live = lease != 0 && !is_lease_gone;

        // A lock's key ends with the id of its lease. If we restored it after the lock's release, it would block all
        // other clients for as long as the lease lives.
        let is_released = is_lease_live && change.key.ends_with(format!("/{lease:x}").as_bytes());
        let is_held = now.is_some_and(|now| now.lease != 0 && !objects::is_event(&now.key, &now.value));
        if (is_held || is_released) && !self.scope.live_leases {
            return self.leave(&change, Left::LeaseLive).map(|()| None);
        }
        if !is_lease_gone {
            return Ok(Some(change));
        }

        if !self.scope.without_leases {
            return self.leave(&change, Left::LeaseGone).map(|()| None);
        }
        change.lease = 0;
        Ok(if change.is_in_effect(now) { None } else { Some(change) })
    }

    async fn lease_exists(&mut self, id: i64) -> Result<bool, String> {
        if let Some(exists) = self.leases.get(&id) {
            return Ok(*exists);
        }

        let session = self.session;
        let lease = retried(session, async || session.client.lease_time_to_live(id, false).await).await;
        let lease = lease.map_err(|error| format!("read lease {id:016x}: {}", session.error_message(&error)))?;

        if self.leases.len() == UNDO_LEASES_MAX {
            self.leases.clear();
        }
        self.leases.insert(id, lease.ttl >= 0);
        Ok(lease.ttl >= 0)
    }

    /// Fails if the selection matches nothing, or restores objects into a namespace that Kubernetes would empty again.
    async fn check_selection(&self, old_revision: i64) -> Result<(), String> {
        if !self.has_matched {
            let advice = match self.scope.container {
                None if self.scope.is_one_key() => "for all keys that begin with it, add --prefix",
                _ => "check its spelling",
            };
            let what = match self.scope.subject() {
                Some(_) => self.scope.describe(),
                None => format!("the prefix {}", shown(&self.scope.keys.key)),
            };
            return Err(format!("{what} matches no key, neither at revision {old_revision} nor now: {advice}"));
        }
        if self.scope.terminating {
            return Ok(());
        }

        if self.container == Fate::SuccessorTerminating && self.draft.changes > 0 {
            let what = self.scope.describe();
            return Err(format!("{what} was created again and is being deleted: repeat the command once it is gone"));
        }
        let names_namespace = self.scope.whole_container().is_some_and(|container| container.is_namespace());
        if let Some(name) = self.namespaces.find_selected_terminating().filter(|_| !names_namespace).map(shown) {
            return Err(format!(
                "the namespace {name} was or is being deleted, so its objects would not stay: undo that with \
                 --namespace"
            ));
        }
        self.namespaces.check_unselected(self.session).await
    }

    /// Takes the changes that conflict with today's cluster out of the draft, and shows the others.
    async fn finish(mut self) -> Result<Plan, String> {
        for record in self.releases.missing_outside() {
            self.report.left(&record.key, Some(&record.value), Left::Outside)?;
        }

        let checker = Checker::new(self.session, self.api, self.shared_until);
        let verdicts = checker.check(&mut self.draft, std::mem::take(&mut self.gone)).await?;

        let mut plan = Plan::new()?;
        for change in self.draft.read()? {
            let mut change = change?;
            match verdicts.get(&objects::hash(&change.key)) {
                Some(Left::Unverified) if self.api.is_some() => change.is_unverified = true,
                Some(why) => {
                    self.leave(&change, *why)?;
                    continue;
                }
                None => {}
            }

            if !change.is_kept {
                self.report.change(&change);
            }
            plan.add(&change)?;
        }

        if self.skipped_count > 0 {
            let count = self.skipped_count;
            complain(&format!("{count} objects were being deleted even before that, and are not brought back"));
        }
        Ok(plan)
    }
}

/// Whether `now` is a later version of `then`, and not a successor with the same key. If there is no uid to compare,
/// the key must have existed without a break since the revision `shared_until`.
fn is_same(then: &KeyValue, now: &KeyValue, shared_until: i64) -> bool {
    match (Object::read(&then.value), Object::read(&now.value)) {
        (Some(then), Some(now)) => then.uid == now.uid,
        _ => now.create_revision <= shared_until,
    }
}

fn is_terminating(record: Option<&KeyValue>) -> bool {
    record.is_some_and(|record| objects::is_terminating(&record.value))
}
