//! S6, for ready pods: a ReplicaSet does not delete so many pods that fewer are ready than `maxUnavailable` allows,
//! unless pods were lost in another way.
//!
//! Pods fail, are evicted and are deleted by users between the decision to scale down and the deletion, and the
//! decision rests on counts that lag. So the check keeps a state for each Deployment. It is settled at a revision at
//! which all counts are correct and no surplus pod is left; from then on the ready pods may fall below the limit by as
//! many as were lost in another way. A change of the Deployment's size is no rollout: no violation is reported until
//! all ReplicaSets have their new sizes.

use super::rules::Found;
use crate::controllers::deployment::bounds;
use mechi_model::cache::{Cache, Cached as _, Changes, Object};
use mechi_model::keys::{Kind, ObjectKey};
use mechi_model::kv::Revision;
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::Resource as _;
use mechi_model::types::workload::{Deployment, ReplicaSet};
use std::collections::{BTreeMap, BTreeSet};

/// The annotation with the size of the Deployment for which a ReplicaSet was last scaled.
const DESIRED: &str = "deployment.kubernetes.io/desired-replicas";

/// The pods of one ReplicaSet.
#[derive(Clone, Copy, Debug, Default)]
struct Count {
    active: i64,
    ready: i64,
}

/// How many ready pods a Deployment must keep.
#[derive(Clone, Copy, Debug, Default)]
struct Settled {
    /// The number of ready pods that must stay.
    floor: i64,
    /// Ready pods that were lost since, other than by a ReplicaSet.
    lost: i64,
    /// No violation is reported until the Deployment is settled again.
    is_excused: bool,
}

/// The state of all Deployments.
#[derive(Debug, Default)]
pub(super) struct Rollouts {
    /// By the uid of the ReplicaSet.
    counts: BTreeMap<String, Count>,
    settled: BTreeMap<ObjectKey, (Revision, Settled)>,
}

/// What one revision did to a Deployment.
#[derive(Clone, Copy, Debug, Default)]
struct Happened {
    /// Ready pods that a ReplicaSet deleted.
    deleted: i64,
    /// Ready pods that were lost in another way.
    lost: i64,
    is_excused: bool,
}

/// The uid of an active pod's ReplicaSet, and whether the pod is ready.
fn share(object: Option<&Object>) -> Option<(String, bool)> {
    let pod = object.and_then(Pod::of).filter(|pod| pod.is_active())?;
    let owner = pod.metadata.controller().filter(|owner| owner.known_kind() == Some(Kind::ReplicaSet))?;
    Some((owner.uid.clone(), pod.is_ready()))
}

/// The Deployment that controls a ReplicaSet.
fn deployment_of(set: &ReplicaSet) -> Option<ObjectKey> {
    let owner = set.metadata.controller().filter(|owner| owner.known_kind() == Some(Kind::Deployment))?;
    Some(ObjectKey::new(Kind::Deployment, &set.metadata.namespace, &owner.name))
}

impl Rollouts {
    /// Counts the pods at the beginning.
    pub(super) fn begin(&mut self, cache: &Cache) {
        for (_, object) in cache.keys(Kind::Pod) {
            self.count(share(Some(object)), 1);
        }
    }

    fn count(&mut self, share: Option<(String, bool)>, by: i64) {
        let Some((set, ready)) = share else { return };
        let count = self.counts.entry(set.clone()).or_default();
        count.active += by;
        count.ready += if ready { by } else { 0 };
        if count.active == 0 {
            self.counts.remove(&set);
        }
    }

    /// Checks a revision.
    pub(super) fn see(&mut self, cache: &Cache, changes: &Changes, found: &mut Vec<Found>) {
        let mut happened: BTreeMap<ObjectKey, Happened> = BTreeMap::new();
        let written: BTreeSet<&str> = changes
            .objects
            .iter()
            .filter_map(|change| change.new.as_ref().and_then(ReplicaSet::of).map(|set| set.metadata.uid.as_str()))
            .collect();
        for change in &changes.objects {
            match change.key.kind {
                Kind::Pod => {
                    let (was, is) = (share(change.old.as_ref()), share(change.new.as_ref()));
                    self.count(was.clone(), -1);
                    self.count(is.clone(), 1);
                    let owner = change.new.as_ref().or(change.old.as_ref()).and_then(Object::meta);
                    let name = owner.and_then(|meta| meta.controller()).map_or("", |owner| &owner.name);
                    let set = cache.get::<ReplicaSet>(change.key.namespace(), name);
                    let Some(key) = set.and_then(|set| deployment_of(set)) else { continue };
                    let of = happened.entry(key).or_default();
                    let Some((set, true)) = was.filter(|was| is.as_ref() != Some(was)) else { continue };
                    let is_deleted =
                        change.new.as_ref().and_then(Object::meta).is_none_or(|meta| meta.is_terminating());
                    if is_deleted && written.contains(set.as_str()) {
                        of.deleted += 1;
                    } else {
                        of.lost += 1;
                    }
                }
                Kind::ReplicaSet => {
                    let (old, new) = (change.old.as_ref(), change.new.as_ref());
                    let is_gone = new.map(Object::created) != old.map(Object::created) && old.is_some();
                    for set in [old, new].into_iter().flatten().filter_map(ReplicaSet::of) {
                        let Some(key) = deployment_of(set) else { continue };
                        happened.entry(key).or_default().is_excused |= is_gone;
                    }
                }
                Kind::Deployment => {
                    let size =
                        |object: Option<&Object>| object.and_then(Deployment::of).map(|one| one.desired_replicas());
                    let is_scaled = size(change.old.as_ref()) != size(change.new.as_ref());
                    happened.entry(change.key.clone()).or_default().is_excused |= is_scaled;
                }
                Kind::Node | Kind::Namespace => {}
            }
        }
        for (key, what) in happened {
            self.judge(cache, &key, what, found);
        }
    }

    fn judge(&mut self, cache: &Cache, key: &ObjectKey, what: Happened, found: &mut Vec<Found>) {
        let Some(deployment) = cache.get::<Deployment>(key.namespace(), key.name()) else {
            self.settled.remove(key);
            return;
        };
        let uid = &deployment.metadata.uid;
        let own = |set: &&mechi_model::types::resource::Stored<ReplicaSet>| {
            set.metadata.controller().is_some_and(|owner| owner.uid == *uid)
        };
        let (mut ready, mut is_true) = (0, true);
        for set in cache.owned_by::<ReplicaSet>(uid).filter(own) {
            let count = self.counts.get(&set.metadata.uid).copied().unwrap_or_default();
            ready += count.ready;
            let desired = set.metadata.annotations.get(DESIRED);
            let is_sized = set.desired_replicas() == 0 || desired == Some(&deployment.desired_replicas().to_string());
            is_true &= is_sized
                && count.active <= i64::from(set.desired_replicas())
                && i64::from(set.status.ready_replicas) == count.ready;
        }
        let (_, missing) = bounds(deployment);
        let least = i64::from(deployment.desired_replicas()) - i64::from(missing);
        let unknown = Settled { is_excused: true, ..Settled::default() };
        let before = self.settled.get(key).filter(|(created, _)| *created == deployment.created);
        let mut settled = before.map_or(unknown, |(_, settled)| *settled);
        settled.floor = settled.floor.min(least);
        settled.lost += what.lost;
        settled.is_excused |= what.is_excused;
        if what.deleted > 0 && !settled.is_excused && ready < settled.floor - settled.lost {
            let text = format!(
                "{} ready pods are deleted, which leaves {ready}; {} must stay, and {} were lost otherwise",
                what.deleted, settled.floor, settled.lost
            );
            found.push(("S6", deployment.key().to_string(), text));
        }
        if is_true {
            settled = Settled { floor: least.min(ready), lost: 0, is_excused: false };
        }
        self.settled.insert(key.clone(), (deployment.created, settled));
    }
}
