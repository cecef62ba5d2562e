//! Computes the status of a CRD when it is written.
//!
//! No background step is needed to establish a CRD, because every request for a custom resource reads the CRD from the
//! store. A CRD is served as soon as it is stored, unless another CRD of its group already uses one of its names.

use crate::call::Call;
use crate::{ApiServer, clock};
use mechi_model::json::Json;
use mechi_model::rules::conditions;
use mechi_model::rules::resources::Resource;
use mechi_model::rules::status::Result;
use serde_json::{Value, json};
use std::collections::HashSet;
use std::sync::Arc;

/// What a name refers to. A resource name can conflict only with resource names, and a kind only with kinds.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum NameOf {
    Resource,
    Kind,
}

/// The fields of `spec.names`, each with the condition reason that reports a conflict in that field.
const NAMES: [(&str, &str, NameOf); 5] = [
    ("plural", "PluralConflict", NameOf::Resource),
    ("singular", "SingularConflict", NameOf::Resource),
    ("shortNames", "ShortNamesConflict", NameOf::Resource),
    ("kind", "KindConflict", NameOf::Kind),
    ("listKind", "ListKindConflict", NameOf::Kind),
];

/// Reports that another CRD of the group already uses a name.
struct Conflict {
    reason: &'static str,
    message: String,
}

impl ApiServer {
    /// Fills in a CRD's status. As in Kubernetes, a name conflict does not fail the write, but shows in the conditions.
    pub(crate) async fn establish(&self, call: &Call, definition: &mut Value) -> Result<()> {
        record_stored_version(definition);

        let is_accepted = definition.condition("NamesAccepted")["status"] == "True";
        if is_accepted && definition.at("spec.names") == definition.at("status.acceptedNames") {
            return Ok(());
        }

        let served = self.resources().await?;
        let Some(Conflict { reason, message }) = accept_names(definition, &served) else {
            set_condition(definition, "NamesAccepted", "True", "NoConflicts", "no conflicts found");
            let message = "the initial names have been accepted";
            set_condition(definition, "Established", "True", "InitialNamesAccepted", message);
            return Ok(());
        };

        call.warn(format!("the names are not accepted: {message}; once that name is free, change this CRD in any way"));
        set_condition(definition, "NamesAccepted", "False", reason, &message);
        if definition.condition("Established")["status"] != "True" {
            set_condition(definition, "Established", "False", "NotAccepted", "not all names are accepted");
        }
        Ok(())
    }
}

/// Adds the version in which objects are stored from now on to `status.storedVersions`.
fn record_stored_version(definition: &mut Value) {
    let Some(version) = definition.items("spec.versions").iter().find(|version| version.is("storage")) else { return };

    let name = version["name"].clone();
    if !definition.items("status.storedVersions").contains(&name) {
        definition.push("status.storedVersions", name);
    }
}

/// Accepts the names that are free, and returns the last conflict.
fn accept_names(definition: &mut Value, served: &[Arc<Resource>]) -> Option<Conflict> {
    let taken = names_of_others(definition, served);
    definition.set("status.acceptedNames.categories", definition.at("spec.names.categories").clone());

    let mut conflict = None;
    for (field, reason, name_of) in NAMES {
        // A field has either one name, which `as_str` yields, or a list of them, which `texts` yields.
        let wanted = definition.at("spec.names")[field].clone();
        // With an empty path, `texts` reads the value itself instead of one of its fields.
        let mut names = wanted.as_str().into_iter().chain(wanted.texts(""));

        match names.find(|name| taken.contains(&((*name).to_owned(), name_of))) {
            Some(name) => conflict = Some(Conflict { reason, message: format!("{name:?} is already in use") }),
            None => definition.set(&format!("status.acceptedNames.{field}"), wanted.clone()),
        }
    }
    conflict
}

/// Returns the names of the other CRDs in a CRD's group.
fn names_of_others(definition: &Value, served: &[Arc<Resource>]) -> HashSet<(String, NameOf)> {
    let mut names = HashSet::new();
    for other in served {
        let is_in_group = other.custom.is_some() && other.group == definition.text("spec.group");
        if !is_in_group || other.qualified() == definition.name() {
            continue;
        }

        for name in other.short_names.iter().chain([&other.plural, &other.singular]) {
            names.insert((name.clone(), NameOf::Resource));
        }
        names.insert((other.kind.clone(), NameOf::Kind));
        names.insert((other.list_kind(), NameOf::Kind));
    }
    names
}

fn set_condition(definition: &mut Value, r#type: &str, status: &str, reason: &str, message: &str) {
    let new = json!({"type": r#type, "status": status, "reason": reason, "message": message});
    conditions::set(definition, new, clock::now());
}
