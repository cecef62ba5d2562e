//! The rules for single objects, placements and owners: S0 to S8, and S14.

use crate::controllers::node::Brake;
use crate::scheduler::amounts::Amounts;
use crate::scheduler::table::Needs;
use mechi_model::api::defaults::Defaults;
use mechi_model::cache::{Any, AnyChange, Cache, Cached as _, Change, Changes, Object};
use mechi_model::keys::{self, Coord, Kind, ObjectKey};
use mechi_model::kv::{Batch, Revision};
use mechi_model::objects::delete::{FOREGROUND, ORPHAN};
use mechi_model::objects::resources::{DEFINITIONS, find_builtin};
use mechi_model::types::meta::ObjectMeta;
use mechi_model::types::node::{Namespace, Node};
use mechi_model::types::pod::Pod;
use mechi_model::types::resource::{Resource, Stored};
use mechi_model::types::workload::{Deployment, ReplicaSet};
use std::collections::{BTreeMap, BTreeSet};

/// A rule, the key of the object that breaks it, and how.
pub(super) type Found = (&'static str, String, String);

/// The state before a revision, as far as the revision overwrites it.
pub(super) struct Before {
    /// The fencing tokens of the elections that the revision changes.
    tokens: BTreeMap<String, Revision>,
    /// The zones' brakes that it changes.
    pub(super) brakes: BTreeMap<String, Brake>,
}

impl Before {
    pub(super) fn of(cache: &Cache, batch: &Batch) -> Self {
        let elections = batch.events.iter().filter_map(|event| match Coord::parse(event.key()) {
            Some(Coord::Election(component)) => Some(component),
            _ => None,
        });
        let token = |component: &String| cache.coord(&keys::election(component)).map(|held| held.created);
        let tokens = elections.filter_map(|component| token(&component).map(|token| (component, token)));
        let brakes = batch.events.iter().filter_map(|event| match Coord::parse(event.key()) {
            Some(Coord::Brake(zone)) => Some(zone),
            _ => None,
        });
        let brake = |zone: &String| cache.coord(&keys::brake(zone)).map(|held| Brake::read(&held.value));
        let brakes = brakes.filter_map(|zone| brake(&zone).map(|brake| (zone, brake)));
        Self { tokens: tokens.collect(), brakes: brakes.collect() }
    }
}

/// Checks one object: S0 (it can be parsed), S1 (a bound pod stays on its node), S8 (generation).
pub(super) fn object(change: &Change, found: &mut Vec<Found>) {
    let key = change.key.to_string();
    if let Some(Object::Broken { why, .. }) = &change.new {
        found.push(("S0", key.clone(), format!("it is no object of its kind: {why}")));
    }
    let (old, new) = (change.old.as_ref(), change.new.as_ref());
    let same = |old: &&Object| new.is_some_and(|new| new.created() == old.created());
    if let (Some(old), Some(new)) = (old.filter(same), new) {
        generation(&key, old, new, found);
    }
    let node = |object: Option<&Object>| object.and_then(Pod::of).map_or("", |pod| &pod.spec.node_name).to_owned();
    let (was, is) = (node(old.filter(same)), node(new));
    if !was.is_empty() && new.is_some() && was != is {
        found.push(("S1", key, format!("nodeName changes from {was:?} to {is:?}")));
    }
}

/// S1: a pod is created without a node.
pub(super) fn begins_unbound(change: &Change, found: &mut Vec<Found>) {
    let pod = change.new.as_ref().filter(|_| is_creation(change)).and_then(Pod::of);
    if let Some(node) = pod.map(|pod| &pod.spec.node_name).filter(|node| !node.is_empty()) {
        let text = format!("it begins with nodeName {node:?}: it was bound before it was there");
        found.push(("S1", change.key.to_string(), text));
    }
}

fn is_creation(change: &Change) -> bool {
    change.new.as_ref().is_some_and(|new| change.old.as_ref().is_none_or(|old| old.created() != new.created()))
}

/// S4: an object of any kind is created in an active namespace, and not for a terminating CRD.
pub(super) fn in_active_namespace(cache: &Cache, change: AnyChange<'_>, found: &mut Vec<Found>) {
    if change.added().and_then(Any::meta).is_none() {
        return;
    }
    let (key, name) = (change.key, change.key.namespace());
    if !name.is_empty() && !cache.get::<Namespace>("", name).is_some_and(|namespace| namespace.is_active()) {
        found.push(("S4", key.to_string(), format!("it is made in namespace {name:?}, which takes nothing new")));
    }
    if key.resource().contains('.') && find_builtin(key.resource()).is_none() {
        let crd = cache.any(&ObjectKey::of_resource(DEFINITIONS, "", key.resource()));
        if crd.is_none_or(|crd| crd.meta().is_some_and(ObjectMeta::is_terminating)) {
            found.push(("S4", key.to_string(), "it is created, and its CRD is terminating or gone".to_owned()));
        }
    }
}

/// S14: a namespace or a CRD is removed only after all its objects.
pub(super) fn leaves_nothing(cache: &Cache, change: AnyChange<'_>, found: &mut Vec<Found>) {
    let name = change.key.name();
    let left = match change.key.resource() {
        _ if change.removed().and_then(Any::meta).is_none() => None,
        "namespaces" => cache.contents(name).next().map(|(key, _)| key),
        DEFINITIONS => cache.keys_of(name).next().filter(|_| find_builtin(name).is_none()),
        _ => None,
    };
    found.extend(left.map(|left| ("S14", change.key.to_string(), format!("it is removed, and {left} remains"))));
}

/// Checks an object of any kind: S7 (finalizers and deletion), S8 (its generation never falls).
pub(super) fn life(change: AnyChange<'_>, found: &mut Vec<Found>) {
    let Some(old) = change.old.and_then(Any::meta) else { return };
    let mut report = |rule, text: String| found.push((rule, change.key.to_string(), text));
    if change.removed().is_some() {
        let namespace = change.old.and_then(Any::typed::<Namespace>);
        let of_spec = namespace.into_iter().flat_map(|namespace| &namespace.spec.finalizers);
        // A deletion in the background drops these two.
        let own = old.finalizers.iter().filter(|finalizer| ![ORPHAN, FOREGROUND].contains(&finalizer.as_str()));
        let finalizers: Vec<_> = own.chain(of_spec).collect();
        if !finalizers.is_empty() && !old.is_terminating() {
            report("S7", format!("it disappears with finalizers {finalizers:?}, and nobody told it to go"));
        }
    } else if let Some(new) = change.new.and_then(Any::meta) {
        if old.is_terminating() && !new.is_terminating() {
            report("S7", "deletionTimestamp is taken back".to_owned());
        }
        if new.generation < old.generation {
            report("S8", format!("generation falls from {} to {}", old.generation, new.generation));
        }
    }
}

/// An earlier version may have stored the object with fewer defaults.
fn with_defaults<T: Resource + Defaults>(object: &Stored<T>) -> T {
    let mut object = object.to_object();
    object.fill_in();
    object
}

/// S8: `generation` rises exactly when the spec changes, and `observedGeneration` never exceeds it. A bind changes
/// neither.
fn generation(key: &str, old: &Object, new: &Object, found: &mut Vec<Found>) {
    let differs = match (old, new) {
        (Object::ReplicaSet(old), Object::ReplicaSet(new)) => {
            old.spec != new.spec && with_defaults(old).spec != with_defaults(new).spec
        }
        (Object::Deployment(old), Object::Deployment(new)) => {
            old.spec != new.spec && with_defaults(old).spec != with_defaults(new).spec
        }
        _ => return,
    };
    let (Some(was), Some(is)) = (old.meta(), new.meta()) else { return };
    if differs != (is.generation > was.generation) {
        let text = format!(
            "spec {} and generation goes from {} to {}",
            if differs { "changes" } else { "stays" },
            was.generation,
            is.generation
        );
        found.push(("S8", key.to_owned(), text));
    }
    let observed = match new {
        Object::ReplicaSet(new) => new.status.observed_generation,
        Object::Deployment(new) => new.status.observed_generation,
        _ => 0,
    };
    if observed > is.generation {
        let text = format!("observedGeneration is {observed}, and generation {}", is.generation);
        found.push(("S8", key.to_owned(), text));
    }
}

/// Checks the nodes that got pods: S2 (the pods fit) and S3 (the author of the bind was the leader).
pub(super) fn placements(cache: &Cache, before: &Before, changes: &Changes, found: &mut Vec<Found>) {
    let node_of = |object: Option<&Object>| {
        object.and_then(Pod::of).map(|pod| pod.spec.node_name.clone()).filter(|node| !node.is_empty())
    };
    let bound: BTreeSet<String> = changes
        .objects
        .iter()
        .filter(|change| node_of(change.old.as_ref()) != node_of(change.new.as_ref()))
        .filter_map(|change| node_of(change.new.as_ref()))
        .collect();
    for name in bound {
        let key = ObjectKey::new(Kind::Node, "", &name).to_string();
        let Some(node) = cache.get::<Node>("", &name) else {
            found.push(("S2", key, "pods are bound to it, and there is no such node".to_owned()));
            continue;
        };
        let runs = cache.on_node(&name).filter(|pod| !pod.has_ended());
        let (mut used, mut ports, mut twice) = (Amounts::default(), BTreeSet::new(), Vec::new());
        for pod in runs {
            let needs = Needs::of(&pod.spec);
            used = used.plus(&needs.amounts);
            twice.extend(needs.ports.into_iter().filter(|port| !ports.insert(port.clone())));
        }
        let has = Amounts::of_node(&node.status.allocatable);
        let mut lacks = has.lacks(&used);
        if used.pods > has.pods {
            lacks.push("pods".to_owned());
        }
        if !lacks.is_empty() {
            let text = format!("its pods need more than it has of {}: {used:?} of {has:?}", lacks.join(", "));
            found.push(("S2", key.clone(), text));
        }
        if let Some((protocol, port)) = twice.first() {
            found.push(("S2", key, format!("two of its pods have the port {port}/{protocol}")));
        }
    }
    for coord in &changes.coords {
        let Coord::Alloc(node) = coord else { continue };
        let key = keys::alloc(node);
        let stamp = cache.coord(&key).and_then(|now| serde_json::from_slice::<serde_json::Value>(&now.value).ok());
        let Some(stamp) = stamp.filter(|stamp| stamp.get("token").is_some()) else { continue };
        let component = stamp["component"].as_str().unwrap_or_default();
        let held = cache.coord(&keys::election(component)).map(|held| held.created);
        let held = before.tokens.get(component).copied().or(held);
        if stamp["token"].as_i64() != held {
            let text = format!("{component} wrote under token {}, and the token was {held:?}", stamp["token"]);
            found.push(("S3", key, text));
        }
    }
}

/// Checks new objects and their owners: S4 (owner and namespace exist), S5 (no more pods than the ReplicaSet wants)
/// and, for desired sizes, S6 (no more than the Deployment and its surge allow).
pub(super) fn owners(cache: &Cache, changes: &Changes, found: &mut Vec<Found>) {
    let mut sets = BTreeSet::new();
    let mut deployments = BTreeSet::new();
    for change in &changes.objects {
        let Some(new) = &change.new else { continue };
        let is_new = is_creation(change);
        let Some(meta) = new.meta() else { continue };
        if is_new && change.key.kind.is_namespaced() {
            created(cache, &change.key, meta, found);
        }
        let Some(owner) = meta.controller() else { continue };
        let owner_key = (meta.namespace.clone(), owner.name.clone(), owner.uid.clone());
        match new {
            Object::Pod(_) if is_new => {
                sets.insert(owner_key);
            }
            Object::ReplicaSet(set) => {
                let old = change.old.as_ref().and_then(ReplicaSet::of).map_or(0, |old| old.desired_replicas());
                // A ReplicaSet that is scaled up to the pods that it still has creates none.
                let pods = crate::controllers::replica_set::owned(cache, set).filter(|pod| pod.is_active()).count();
                if set.desired_replicas() > old && i64::from(set.desired_replicas()) > pods as i64 {
                    deployments.insert(owner_key);
                }
            }
            _ => {}
        }
    }
    for (namespace, name, uid) in sets {
        let Some(set) = cache.get::<ReplicaSet>(&namespace, &name).filter(|set| set.metadata.uid == uid) else {
            continue;
        };
        let active = crate::controllers::replica_set::owned(cache, set).filter(|pod| pod.is_active()).count();
        if active as i64 > i64::from(set.desired_replicas()) {
            let text =
                format!("a creation leaves it with {active} active pods, and {} are wanted", set.desired_replicas());
            found.push(("S5", ObjectKey::new(Kind::ReplicaSet, &namespace, &name).to_string(), text));
        }
    }
    for (namespace, name, uid) in deployments {
        let deployment = cache.get::<Deployment>(&namespace, &name);
        let Some(deployment) = deployment.filter(|deployment| deployment.metadata.uid == uid) else { continue };
        let sets = cache.owned_by::<ReplicaSet>(&uid);
        // Pods count until the ReplicaSet has deleted them.
        let has = |set: &Stored<ReplicaSet>| {
            let pods = crate::controllers::replica_set::owned(cache, set).filter(|pod| pod.is_active()).count();
            (pods as i64).max(i64::from(set.desired_replicas()))
        };
        let total: i64 = sets.map(has).sum();
        let (surge, _) = crate::controllers::deployment::bounds(deployment);
        let most = i64::from(deployment.desired_replicas()) + i64::from(surge);
        if total > most {
            let text = format!("its ReplicaSets have or may have {total} pods, and {most} at most are wanted");
            found.push(("S6", ObjectKey::new(Kind::Deployment, &namespace, &name).to_string(), text));
        }
    }
}

/// S4: when an object is created, its controlling owner exists.
fn created(cache: &Cache, key: &ObjectKey, meta: &ObjectMeta, found: &mut Vec<Found>) {
    let Some(owner) = meta.controller() else { return };
    let Some(owner_key) = owner.key(&meta.namespace) else { return };
    let there = cache.object(&owner_key).and_then(Object::meta).is_some_and(|there| there.uid == owner.uid);
    if !there {
        found.push((
            "S4",
            key.to_string(),
            format!("it is made for {owner_key} with uid {}, which is not there", owner.uid),
        ));
    }
}
