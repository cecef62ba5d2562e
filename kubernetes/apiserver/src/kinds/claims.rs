//! Admits the growth of a claim only if its storage class can expand volumes.

use crate::ApiServer;
use crate::call::Call;
use mechi_model::json::Json;
use mechi_model::rules::status::{Result, Status};
use mechi_model::rules::{quantities, resources};
use serde_json::Value;

const SIZE: &str = "spec.resources.requests.storage";

impl ApiServer {
    /// Refuses a larger request for a bound claim whose volume nothing would expand.
    pub(super) async fn admit_resize(&self, call: &Call, new: &Value, old: &Value) -> Result<()> {
        // The validation refuses any resize of a claim that is not bound.
        let grows = quantities::parse(new.at(SIZE)) > quantities::parse(old.at(SIZE));
        if !grows || old.text("status.phase") != "Bound" {
            return Ok(());
        }

        let class = match old.text("spec.storageClassName") {
            "" => None,
            name => self.read(&resources::named(resources::STORAGE_CLASSES), "", name).await?,
        };
        if class.is_some_and(|class| class.object.is("allowVolumeExpansion")) {
            return Ok(());
        }

        let why = "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must \
                   support resize";
        Err(Status::forbidden(&call.resource, new.name(), why))
    }
}
