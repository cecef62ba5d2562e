//! Finds the served resources: the built-in ones, and those of the CRDs in the store.
//!
//! Every lookup reads the CRD from the store, so a change of a CRD takes effect on all servers at once. Only the
//! parsing is cached, by the revision of the CRD's last change.

use super::ApiServer;
use super::limits::DEFINITIONS_CACHED_MAX;
use super::storage::LATEST;
use mechi_model::json::Json;
use mechi_model::kv::{KeyValue, Revision};
use mechi_model::rules::resources::{BUILTIN, DEFINITIONS, Resource, find_builtin, named};
use mechi_model::rules::status::Result;
use serde_json::Value;
use std::sync::Arc;

/// The versions of a custom resource, as one revision of its CRD defines them.
#[derive(Default)]
pub(crate) struct ParsedCrd {
    modified: Revision,
    versions: Vec<Arc<Resource>>,
}

impl ParsedCrd {
    fn parse(crd: &KeyValue) -> Self {
        let definition: Arc<Value> = Arc::new(serde_json::from_slice(&crd.value).unwrap_or_default());
        let versions = definition
            .items("spec.versions")
            .iter()
            .map(|version| Arc::new(Resource::of_definition(&definition, crd.modified, version)))
            .collect();

        Self { modified: crd.modified, versions }
    }
}

impl ApiServer {
    /// Returns all versions of the resource `plural.group`, including unserved versions. Empty for an unknown resource.
    pub(crate) async fn versions(&self, qualified: &str) -> Result<Vec<Arc<Resource>>> {
        if let Some(builtin) = find_builtin(qualified) {
            let versions =
                BUILTIN.iter().filter(|other| other.plural == builtin.plural && other.group == builtin.group);
            return Ok(versions.cloned().collect());
        }

        let crd = self.read_key(&named(DEFINITIONS).key("", qualified), LATEST).await?;
        Ok(crd.map(|crd| self.defined_by(&crd)).unwrap_or_default())
    }

    /// Returns all served versions of all resources.
    pub(crate) async fn resources(&self) -> Result<Vec<Arc<Resource>>> {
        let crds = self.read_prefix(&named(DEFINITIONS).prefix("")).await?;
        let custom = crds.iter().flat_map(|crd| self.defined_by(crd));

        Ok(BUILTIN.iter().cloned().chain(custom).filter(|resource| resource.is_served()).collect())
    }

    /// Returns the versions that a stored CRD defines, and parses it only if it has changed.
    fn defined_by(&self, crd: &KeyValue) -> Vec<Arc<Resource>> {
        let mut cache = self.definitions.lock().expect("no thread panics while it has the lock");
        if cache.len() >= DEFINITIONS_CACHED_MAX {
            cache.clear();
        }

        let parsed = cache.entry(crd.key.clone()).or_default();
        if parsed.modified != crd.modified {
            *parsed = ParsedCrd::parse(crd);
        }
        parsed.versions.clone()
    }
}
