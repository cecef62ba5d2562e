//! A Deployment's ReplicaSets: which one is the new one, their names and their revisions.

use super::super::Now;
use mechi_model::api::change::seen;
use mechi_model::api::defaults::Defaults as _;
use mechi_model::cache::Cache;
use mechi_model::digest::{fnv, letters};
use mechi_model::identity::derived;
use mechi_model::keys::{Kind, ObjectKey};
use mechi_model::kv::{Guard, Txn};
use mechi_model::types::meta::{ObjectMeta, OwnerReference};
use mechi_model::types::node::Namespace;
use mechi_model::types::pod::PodSpec;
use mechi_model::types::resource::{Resource as _, Stored};
use mechi_model::types::workload::{Deployment, PodTemplateSpec, ReplicaSet, ReplicaSetSpec};

/// The label that tells the pods of one template from those of another.
pub const HASH_LABEL: &str = "pod-template-hash";

/// The annotation with a ReplicaSet's revision in the rollout history.
pub const REVISION: &str = "deployment.kubernetes.io/revision";

/// The annotations that record the Deployment's size for which a ReplicaSet was last scaled.
const DESIRED: &str = "deployment.kubernetes.io/desired-replicas";
const MOST: &str = "deployment.kubernetes.io/max-replicas";

/// A Deployment's ReplicaSets.
pub(super) struct Sets<'a> {
    /// The ReplicaSet of the current template.
    pub(super) new: Option<&'a Stored<ReplicaSet>>,
    /// The others, oldest first.
    pub(super) old: Vec<&'a Stored<ReplicaSet>>,
    desired: i32,
}

impl<'a> Sets<'a> {
    pub(super) fn of(cache: &'a Cache, deployment: &Stored<Deployment>) -> Self {
        let uid = &deployment.metadata.uid;
        let owned =
            cache.owned_by::<ReplicaSet>(uid).filter(|set| set.metadata.namespace == deployment.metadata.namespace);
        let own = owned.filter(|set| set.metadata.controller().is_some_and(|owner| owner.uid == *uid));
        let mut old: Vec<&Stored<ReplicaSet>> = own.collect();
        old.sort_by_key(|set| set.created);
        // Compared by template and not by name: the hash in the name may collide, or come from another version.
        let is_new = |set: &&Stored<ReplicaSet>| {
            !set.metadata.is_terminating() && is_same(&set.spec.template, &deployment.spec.template)
        };
        let new = old.iter().position(is_new).map(|place| old.remove(place));
        Self { new, old, desired: deployment.desired_replicas() }
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &'a Stored<ReplicaSet>> + '_ {
        self.old.iter().copied().chain(self.new)
    }

    /// The sum of the desired sizes.
    pub(super) fn desired_replicas(&self) -> i64 {
        self.all().map(|set| size(set)).sum()
    }

    /// Like [`Sets::desired_replicas`], but a ReplicaSet that is being scaled down counts with the pods that it still
    /// has.
    pub(super) fn occupied(&self) -> i64 {
        self.all().map(|set| size(set).max(set.status.replicas.into())).sum()
    }

    /// Whether the Deployment's size changed since its ReplicaSets were last scaled.
    pub(super) fn is_scaled(&self) -> bool {
        let number =
            |set: &Stored<ReplicaSet>| set.metadata.annotations.get(DESIRED).and_then(|text| text.parse().ok());
        self.all()
            .filter(|set| set.desired_replicas() > 0)
            .any(|set| number(set).is_some_and(|desired: i32| desired != self.desired))
    }
}

pub(super) fn size(set: &ReplicaSet) -> i64 {
    set.desired_replicas().into()
}

/// The Deployment's size with its surge, when it last scaled a ReplicaSet.
pub(super) fn most_when_scaled(set: &ReplicaSet) -> Option<i64> {
    set.metadata.annotations.get(MOST)?.parse::<i32>().ok().filter(|most| *most > 0).map(i64::from)
}

/// The nearest number of pods that a field can hold.
pub(super) fn count(pods: i64) -> i32 {
    pods.max(0).try_into().unwrap_or(i32::MAX)
}

/// A ReplicaSet's revision in the rollout history; 0 without one.
pub(super) fn revision(set: &ReplicaSet) -> i64 {
    set.metadata.annotations.get(REVISION).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Whether two templates are equal, apart from the hash label. A template may have been stored without defaults or with
/// those of another version, so both are compared with this version's defaults.
fn is_same(one: &PodTemplateSpec, other: &PodTemplateSpec) -> bool {
    let filled_in = |spec: &PodSpec| {
        let mut spec = spec.clone();
        spec.fill_in();
        spec
    };
    let labels = |template: &PodTemplateSpec| {
        let mut labels = template.metadata.labels.clone();
        labels.remove(HASH_LABEL);
        labels
    };
    // Most are equal as they are, which saves the copies.
    (one.spec == other.spec || filled_in(&one.spec) == filled_in(&other.spec))
        && one.metadata.annotations == other.metadata.annotations
        && one.metadata.finalizers == other.metadata.finalizers
        && labels(one) == labels(other)
}

/// The template's hash in names and labels. A higher collision count gives another hash.
fn hash(template: &PodTemplateSpec, collisions: i32) -> String {
    let text = serde_json::to_vec(template).expect("objects have text as keys");
    letters(fnv(text.into_iter().chain(collisions.to_le_bytes())), 10)
}

/// The result of [`create`].
pub(super) enum Creation {
    /// The new ReplicaSet, and the transaction that creates it.
    New(Box<ReplicaSet>, Txn),
    /// Another object has the name.
    NameTaken,
    /// It cannot be created now: the namespace is not active.
    NotNow,
}

/// Creates the ReplicaSet of the current template.
pub(super) fn create(cache: &Cache, sets: &Sets<'_>, deployment: &Stored<Deployment>, now: Now) -> Creation {
    let namespace =
        cache.get::<Namespace>("", &deployment.metadata.namespace).filter(|namespace| namespace.is_active());
    let (Some(namespace), Some(selector)) = (namespace, &deployment.spec.selector) else {
        return Creation::NotNow;
    };
    let hash = hash(&deployment.spec.template, deployment.status.collision_count.unwrap_or(0));
    let mut template = deployment.spec.template.clone();
    template.metadata.labels.insert(HASH_LABEL.to_owned(), hash.clone());
    let mut selector = selector.clone();
    selector.match_labels.insert(HASH_LABEL.to_owned(), hash.clone());
    let number = sets.old.iter().map(|set| revision(set)).max().unwrap_or(0).saturating_add(1);
    let owner = OwnerReference {
        api_version: Kind::Deployment.api_version().to_owned(),
        kind: Kind::Deployment.name().to_owned(),
        name: deployment.metadata.name.clone(),
        uid: deployment.metadata.uid.clone(),
        controller: true,
        block_owner_deletion: true,
        ..Default::default()
    };
    let name = format!("{}-{hash}", deployment.metadata.name);
    let mut set = ReplicaSet {
        metadata: ObjectMeta {
            uid: derived(&deployment.metadata.uid, deployment.modified, now.time, &name),
            name,
            namespace: deployment.metadata.namespace.clone(),
            generation: 1,
            creation_timestamp: Some(now.time),
            labels: template.metadata.labels.clone(),
            annotations: [(REVISION.to_owned(), number.to_string())].into(),
            owner_references: vec![owner],
            ..Default::default()
        },
        spec: ReplicaSetSpec {
            replicas: Some(super::rolling::first(sets, deployment)),
            min_ready_seconds: deployment.spec.min_ready_seconds,
            selector: Some(selector),
            template,
            ..Default::default()
        },
        ..Default::default()
    };
    annotate_size(&mut set, deployment);
    let key = set.key();
    if cache.object(&key).is_some() {
        return Creation::NameTaken;
    }
    let txn = Txn::new().guard(seen(namespace)).guard(Guard::Absent { key: key.to_string().into() });
    let txn = txn.put(key.to_string(), set.to_stored());
    Creation::New(Box::new(set), txn)
}

/// Records the Deployment's size for which a ReplicaSet is scaled.
pub(super) fn annotate_size(set: &mut ReplicaSet, deployment: &Deployment) {
    let annotations = &mut set.metadata.annotations;
    let (surge, _) = super::rolling::bounds(deployment);
    annotations.insert(DESIRED.to_owned(), deployment.desired_replicas().to_string());
    annotations.insert(MOST.to_owned(), deployment.desired_replicas().saturating_add(surge).to_string());
}

/// After a rollback, gives the old ReplicaSet the newest revision; `None` if it has it.
pub(super) fn renew_revision(sets: &Sets<'_>, new: &Stored<ReplicaSet>) -> Option<Txn> {
    let last = sets.old.iter().map(|set| revision(set)).max().unwrap_or(0);
    (revision(new) <= last && last < i64::MAX).then(|| {
        let mut set = new.to_object();
        set.metadata.annotations.insert(REVISION.to_owned(), (last + 1).to_string());
        Txn::new().guard(seen(new)).put(new.key().to_string(), set.to_stored())
    })
}

/// Copies the new ReplicaSet's revision to the Deployment.
pub(super) fn set_revision(deployment: &mut Deployment, new: &ReplicaSet) {
    if let Some(number) = new.metadata.annotations.get(REVISION) {
        deployment.metadata.annotations.insert(REVISION.to_owned(), number.clone());
    }
}

/// The template to roll back to: of this revision, or with 0 of the one before the newest.
pub fn undo(cache: &Cache, key: &ObjectKey, number: i64) -> Option<PodTemplateSpec> {
    let deployment = cache.get::<Deployment>(key.namespace(), key.name())?;
    let sets = Sets::of(cache, deployment);
    let desired =
        sets.old.iter().filter(|set| number == 0 || revision(set) == number).max_by_key(|set| revision(set))?;
    let mut template = desired.spec.template.clone();
    template.metadata.labels.remove(HASH_LABEL);
    Some(template)
}
