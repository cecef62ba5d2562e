//! Decides which objects of a real cluster belong to a replay, and which of them it may delete.
//!
//! An object belongs to the replay if the cluster has confirmed its creation with 201. So does an object that the
//! cluster has derived from those, such as a Deployment's pod: it is new, and all its owners belong to the replay.
//! Every other object is foreign. Kubernetes passes a deletion on to dependents and content, so the replay must keep
//! each object from which a deletion could reach a foreign one.

use super::census::Listed;
use std::collections::{BTreeMap, BTreeSet};

/// The evidence from all runs of a replay.
#[derive(Default)]
pub(super) struct Ownership {
    /// The full names of the confirmed creations, by uid.
    pub(super) created: BTreeMap<String, String>,
    /// The uids of the objects that existed before the first run.
    pub(super) preexisting: BTreeSet<String>,
    /// The uids of the objects whose owners a run may have changed, and which therefore prove nothing.
    pub(super) adopted: BTreeSet<String>,
    /// The full names in creations with an unknown outcome. A final `*` stands for a generated suffix.
    pub(super) maybe_created: BTreeSet<String>,
}

impl Ownership {
    /// Returns the uids that must not be deleted, each with the name of a foreign object that would be lost.
    pub(super) fn protected(&self, census: &[Listed]) -> BTreeMap<String, String> {
        let by_uid: BTreeMap<&str, &Listed> = census.iter().map(|object| (object.uid.as_str(), object)).collect();
        let by_name: BTreeMap<String, &Listed> = census.iter().map(|object| (object.full_name(), object)).collect();

        let mut protected = BTreeMap::new();
        for foreign in self.foreign(census) {
            let mut pending = vec![foreign];
            while let Some(object) = pending.pop() {
                if protected.contains_key(&object.uid) {
                    continue;
                }
                protected.insert(object.uid.clone(), foreign.full_name());
                pending.extend(object.owner_uids.iter().filter_map(|uid| by_uid.get(uid.as_str()).copied()));
                pending.extend(object.containers().iter().filter_map(|name| by_name.get(name).copied()));
            }
        }
        protected
    }

    /// Whether a creation with an unknown outcome may have made this object. Another user may have made it, too.
    pub(super) fn is_doubtful(&self, object: &Listed) -> bool {
        if self.created.contains_key(&object.uid) || self.preexisting.contains(&object.uid) {
            return false;
        }

        let name = object.full_name();
        self.maybe_created.iter().any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == *pattern,
        })
    }

    fn foreign<'a>(&self, census: &'a [Listed]) -> Vec<&'a Listed> {
        let mut foreign: Vec<&Listed> =
            census.iter().filter(|object| !self.created.contains_key(&object.uid)).collect();

        // Each round removes one generation of derived objects.
        loop {
            let count = foreign.len();
            let uids: BTreeSet<String> = foreign.iter().map(|object| object.uid.clone()).collect();
            foreign.retain(|object| !self.is_derived(object, &uids));
            if foreign.len() == count {
                return foreign;
            }
        }
    }

    fn is_derived(&self, object: &Listed, foreign_uids: &BTreeSet<String>) -> bool {
        if self.preexisting.contains(&object.uid) || self.adopted.contains(&object.uid) || self.is_doubtful(object) {
            return false;
        }
        // An owner that is gone does not count: Kubernetes collects its dependents anyway.
        if !object.owner_uids.is_empty() {
            return !object.owner_uids.iter().any(|uid| foreign_uids.contains(uid));
        }

        // Kubernetes creates these without an owner.
        let source = match (object.resource.as_str(), object.name.as_str()) {
            ("serviceaccounts", "default") | ("configmaps", "kube-root-ca.crt") => {
                Some(format!("namespaces//{}", object.namespace))
            }
            _ => object.service(),
        };
        source.is_some_and(|source| self.created.values().any(|name| *name == source))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    /// Makes an object whose uid is its full name.
    fn object(full_name: &str, owners: &[&str]) -> Listed {
        let parts: Vec<&str> = full_name.split('/').collect();
        let owners: Vec<Value> = owners.iter().map(|uid| json!({"uid": uid})).collect();
        let metadata = json!({"namespace": parts[1], "name": parts[2], "uid": full_name, "ownerReferences": owners});
        Listed::new(parts[0], &json!({"metadata": metadata}))
    }

    /// Returns the objects of `created` that must be kept.
    fn kept(created: &[&str], preexisting: &[&str], mut census: Vec<Listed>) -> Vec<String> {
        let ownership = Ownership {
            created: created.iter().map(|&name| (name.to_owned(), name.to_owned())).collect(),
            preexisting: preexisting.iter().map(|&name| name.to_owned()).collect(),
            ..Ownership::default()
        };
        census.extend(created.iter().map(|name| object(name, &[])));
        ownership.protected(&census).into_keys().filter(|uid| ownership.created.contains_key(uid)).collect()
    }

    #[test]
    fn derived_objects_keep_nothing_but_an_old_one_keeps_all_above_it() {
        let created = ["deployments.apps/n/a", "namespaces//n", "services/n/a"];
        let census = || {
            vec![
                object("pods/n/a", &["replicasets.apps/n/a"]),
                object("pods/n/b", &["replicasets.apps/n/gone"]),
                object("replicasets.apps/n/a", &["deployments.apps/n/a"]),
                object("endpoints/n/a", &[]),
                object("serviceaccounts/n/default", &[]),
                object("configmaps/n/kube-root-ca.crt", &[]),
            ]
        };

        assert!(kept(&created, &[], census()).is_empty());
        assert_eq!(kept(&created, &["pods/n/a"], census()), ["deployments.apps/n/a", "namespaces//n"]);
        assert_eq!(kept(&created, &["endpoints/n/a"], census()), ["namespaces//n", "services/n/a"]);
    }

    #[test]
    fn foreign_content_keeps_its_namespace_and_its_definition() {
        let created = ["customresourcedefinitions.apiextensions.k8s.io//widgets.example.com", "namespaces//n"];
        for owners in [vec![], vec!["nodes//a"], vec!["widgets.example.com/n/a"]] {
            let census = vec![object("widgets.example.com/n/a", &owners), object("nodes//a", &[])];
            assert_eq!(kept(&created, &[], census), created);
        }
    }

    #[test]
    fn an_old_volume_keeps_its_claim_unless_it_is_retained() {
        let claim = "persistentvolumeclaims/n/a";
        let census = |policy: &str| {
            let spec = json!({"claimRef": {"uid": claim}, "persistentVolumeReclaimPolicy": policy});
            vec![Listed::new("persistentvolumes", &json!({"metadata": {"name": "a", "uid": "volume"}, "spec": spec}))]
        };

        assert_eq!(kept(&[claim], &["volume"], census("Delete")), [claim]);
        assert!(kept(&[claim], &["volume"], census("Retain")).is_empty());
        assert!(kept(&[claim], &[], census("Delete")).is_empty());
    }
}
