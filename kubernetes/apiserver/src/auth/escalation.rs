//! Prevents privilege escalation: users may not write a role or a binding that grants permissions they lack.

use super::MASTERS;
use super::rbac::{access_of, bound_resource};
use super::rules::{self, Access};
use crate::ApiServer;
use crate::call::Call;
use mechi_model::json::Json;
use mechi_model::rules::status::{Result, Status};
use serde_json::{Value, json};

impl ApiServer {
    /// Checks the new state of a role or of a binding.
    pub(crate) async fn prevent_escalation(&self, call: &Call, new: &Value, old: Option<&Value>) -> Result<()> {
        if call.user.is_in(MASTERS) {
            return Ok(());
        }
        // A garbage collector changes owners and finalizers, and needs none of the object's permissions for that.
        if old.is_some_and(|old| without_bookkeeping(old) == without_bookkeeping(new)) {
            return Ok(());
        }

        if call.resource.kind.ends_with("Binding") {
            self.check_binding(call, new).await
        } else {
            self.check_role(call, new, old).await
        }
    }

    /// Checks that the user has the permission `escalate`, or holds all rules of the role.
    async fn check_role(&self, call: &Call, new: &Value, old: Option<&Value>) -> Result<()> {
        if self.decide(&call.user, &access_of(call, "escalate")).await?.is_allowed {
            return Ok(());
        }
        self.check_held(call, new.name(), new.items("rules")).await?;

        // An aggregated role can select any other role, so only a user with all permissions may write it.
        let is_aggregated = new.has("aggregationRule") || old.is_some_and(|old| old.has("aggregationRule"));
        if is_aggregated && !self.holds_everything(call).await? {
            let why = "must have cluster-admin privileges to use the aggregationRule";
            return Err(Status::forbidden(&call.resource, new.name(), why));
        }
        Ok(())
    }

    async fn holds_everything(&self, call: &Call) -> Result<bool> {
        let everything = [
            json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]}),
            json!({"verbs": ["*"], "nonResourceURLs": ["*"]}),
        ];
        let held = self.held(&call.user, "").await?;
        Ok(rules::missing(&held.rules, &everything)?.is_empty())
    }

    /// Checks that the user has the permission `bind` for the binding's role, or holds all rules of that role.
    async fn check_binding(&self, call: &Call, binding: &Value) -> Result<()> {
        let name = binding.text("roleRef.name");
        if let Some(roles) = bound_resource(binding) {
            let access = Access { resource: &roles.plural, name, ..access_of(call, "bind") };
            if self.decide(&call.user, &access).await?.is_allowed {
                return Ok(());
            }
        }

        // Refuse a binding to a missing role: the role could later be created with rules that the user lacks.
        let rules = self.bound_rules(binding).await?.ok_or_else(|| Status::not_found(&call.resource, name))?;
        self.check_held(call, binding.name(), &rules).await
    }

    /// Checks that the user holds the wanted rules in the call's namespace. `name` names the written object in the
    /// error.
    async fn check_held(&self, call: &Call, name: &str, wanted: &[Value]) -> Result<()> {
        let held = self.held(&call.user, &call.namespace).await?;
        let missing = rules::missing(&held.rules, wanted)?;
        if missing.is_empty() {
            return Ok(());
        }

        let user = format!("user {:?} (groups={})", call.user.name, rules::quoted(&call.user.groups));
        let mut why = format!("{user} is attempting to grant RBAC permissions not currently held:\n");
        why += &missing.join("\n");
        if !held.errors.is_empty() {
            why += &format!("; resolution errors: [{}]", held.errors.join(" "));
        }
        Err(Status::forbidden(&call.resource, name, &why))
    }
}

/// Returns an object without the metadata that a garbage collector changes, or that the server sets.
fn without_bookkeeping(object: &Value) -> Value {
    let mut object = object.clone();
    for field in ["ownerReferences", "finalizers", "managedFields", "resourceVersion", "uid", "creationTimestamp"] {
        object["metadata"].set(field, Value::Null);
    }
    object
}
