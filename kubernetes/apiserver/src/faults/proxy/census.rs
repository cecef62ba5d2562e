//! Lists all objects of a real cluster, with the links along which Kubernetes passes on a deletion.
//!
//! Kubernetes has no query for an object's dependents, so the census lists the metadata of every resource that can be
//! deleted. It is complete or it fails: a resource that cannot be listed may hold a dependent.

use super::cluster::{RealCluster, bad_gateway, outcome};
use crate::limits::{CENSUS_OBJECTS_MAX, CENSUS_PAGE_OBJECTS, CENSUS_RETRY, CENSUS_RETRY_MAX};
use axum::body::Body;
use axum::http::Request;
use mechi_model::json::Json;
use mechi_model::rules::status::{Result, Status};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Instant;

const JSON: &str = "application/json";
const METADATA_ONLY: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";
const VOLUMES: &str = "persistentvolumes";

/// An object in the census.
pub(super) struct Listed {
    /// The plural with the group.
    pub(super) resource: String,
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) uid: String,
    /// Includes the claim of a volume that is not retained.
    pub(super) owner_uids: Vec<String>,
}

impl Listed {
    pub(super) fn new(resource: &str, object: &Value) -> Self {
        let owners = object.items("metadata.ownerReferences");
        let mut owner_uids: Vec<String> = owners.iter().map(|owner| owner.text("uid").to_owned()).collect();

        let is_bound_volume = resource == VOLUMES && object.has("spec.claimRef.uid");
        if is_bound_volume && object.text("spec.persistentVolumeReclaimPolicy") != "Retain" {
            owner_uids.push(object.text("spec.claimRef.uid").to_owned());
        }

        Self {
            resource: resource.to_owned(),
            namespace: object.namespace().to_owned(),
            name: object.name().to_owned(),
            uid: object.text("metadata.uid").to_owned(),
            owner_uids,
        }
    }

    pub(super) fn full_name(&self) -> String {
        format!("{}/{}/{}", self.resource, self.namespace, self.name)
    }

    /// The full names of the objects whose deletion would remove this one without an owner reference, if they exist.
    pub(super) fn containers(&self) -> Vec<String> {
        let mut names = vec![
            format!("namespaces//{}", self.namespace),
            format!("customresourcedefinitions.apiextensions.k8s.io//{}", self.resource),
        ];
        if let Some(service) = self.service() {
            names.push(service);
        }
        names
    }

    /// The full name of the Service, if this object is its Endpoints.
    pub(super) fn service(&self) -> Option<String> {
        (self.resource == "endpoints").then(|| format!("services/{}/{}", self.namespace, self.name))
    }
}

impl RealCluster {
    /// Lists all objects but Events.
    pub(super) async fn census(&self) -> Result<Vec<Listed>> {
        let begun = Instant::now();
        loop {
            let census = self.try_census().await;

            // Discovery and storage disagree for a moment when a CRD comes or goes.
            let may_pass = census.as_ref().is_err_and(|status| matches!(status.code, 404 | 410 | 429 | 500..));
            if !may_pass || begun.elapsed() >= CENSUS_RETRY_MAX {
                return census;
            }
            tokio::time::sleep(CENSUS_RETRY).await;
        }
    }

    async fn try_census(&self) -> Result<Vec<Listed>> {
        let mut objects = Vec::new();
        for (resource, path) in self.discover().await? {
            if !matches!(resource.as_str(), "events" | "events.events.k8s.io") {
                self.list_into(&mut objects, &resource, &path).await?;
            }
        }
        Ok(objects)
    }

    /// Returns the path of each resource that can be listed and deleted, in its most preferred version.
    async fn discover(&self) -> Result<BTreeMap<String, String>> {
        let groups = self.read_list("/apis", JSON).await?;
        let mut roots = vec![("/api/v1".to_owned(), String::new())];
        for group in groups.items("groups") {
            for version in group.items("versions") {
                roots.push((format!("/apis/{}", version.text("groupVersion")), format!(".{}", group.text("name"))));
            }
        }

        let mut paths = BTreeMap::new();
        for (root, group_suffix) in roots {
            let resources = self.read_list(&root, JSON).await?;
            for resource in resources.items("resources") {
                let plural = resource.text("name");
                let verbs = resource.texts("verbs");
                if verbs.contains(&"list") && verbs.contains(&"delete") {
                    paths.entry(format!("{plural}{group_suffix}")).or_insert_with(|| format!("{root}/{plural}"));
                }
            }
        }
        Ok(paths)
    }

    async fn list_into(&self, objects: &mut Vec<Listed>, resource: &str, path: &str) -> Result<()> {
        // A volume names its claim in its spec.
        let accept = if resource == VOLUMES { JSON } else { METADATA_ONLY };

        let mut token = String::new();
        for _ in 0..CENSUS_OBJECTS_MAX / CENSUS_PAGE_OBJECTS {
            let page = self.read_list(&format!("{path}?limit={CENSUS_PAGE_OBJECTS}&continue={token}"), accept).await?;
            objects.extend(page.items("items").iter().map(|object| Listed::new(resource, object)));
            if objects.len() > CENSUS_OBJECTS_MAX {
                break;
            }

            token = utf8_percent_encode(page.text("metadata.continue"), NON_ALPHANUMERIC).to_string();
            if token.is_empty() {
                return Ok(());
            }
        }
        Err(Status::bad_request(format!("the cluster has more than {CENSUS_OBJECTS_MAX} objects")))
    }

    async fn read_list(&self, path: &str, accept: &str) -> Result<Value> {
        let request = Request::get(path).header("accept", accept).header("user-agent", "mechi-control");
        let response = self.exchange(request.body(Body::empty()).map_err(bad_gateway)?).await?;

        match outcome(&response) {
            Ok((_, list)) if list.text("kind").ends_with("List") => Ok(list),
            Ok(_) => Err(bad_gateway(format!("{path} is no list"))),
            Err(status) => Err(Status { message: format!("{path}: {}", status.message), ..status }),
        }
    }
}
