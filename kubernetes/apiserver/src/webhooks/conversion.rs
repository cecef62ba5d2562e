//! Converts objects between the versions of their resource.

use super::ReviewType;
use crate::ApiServer;
use crate::kinds::autoscalers;
use crate::limits::WEBHOOK_SECONDS_MAX;
use anyhow::ensure;
use mechi_model::json::Json;
use mechi_model::rules::resources::Resource;
use mechi_model::rules::schema::decode;
use mechi_model::rules::status::{Result, Status};
use mechi_model::rules::validate::EVENT_FIELDS;
use serde_json::{Value, json};
use std::time::Duration;

const CONVERSION_REVIEW: ReviewType = ReviewType { api_version: "apiextensions.k8s.io/v1", kind: "ConversionReview" };

impl ApiServer {
    /// Converts objects to `api_version` in place. Skips nulls, and objects that are already in that version.
    pub(crate) async fn convert(&self, resource: &Resource, objects: &mut [Value], api_version: &str) -> Result<()> {
        let mut pending: Vec<&mut Value> =
            objects.iter_mut().filter(|object| object.is_object() && object["apiVersion"] != api_version).collect();
        if pending.is_empty() {
            return Ok(());
        }

        if let Some(custom) = &resource.custom
            && custom.definition.text("spec.conversion.strategy") == "Webhook"
        {
            let client = custom.definition.at("spec.conversion.webhook.clientConfig");
            self.convert_by_webhook(client, &mut pending, api_version).await.map_err(|why| {
                Status::internal(format!("conversion webhook for {} failed: {why:#}", resource.qualified()))
            })?;
        }

        for object in pending {
            match resource.builtin_kind() {
                "Event" => convert_event(object, api_version),
                "HorizontalPodAutoscaler" => autoscalers::convert(object, api_version),
                _ => {}
            }

            object.set("apiVersion", api_version);
            if let Some(schema) = resource.custom_schema(api_version) {
                decode::prune_custom(schema, object).map_err(Status::internal)?;
            }
        }
        Ok(())
    }

    async fn convert_by_webhook(
        &self,
        client: &Value,
        objects: &mut [&mut Value],
        api_version: &str,
    ) -> anyhow::Result<()> {
        let request = json!({"desiredAPIVersion": api_version, "objects": objects});
        let timeout = Duration::from_secs(WEBHOOK_SECONDS_MAX);
        let response = self.call_webhook(client, timeout, CONVERSION_REVIEW, &request).await?;

        let converted = response.items("convertedObjects");
        ensure!(response.text("result.status") == "Success", "{}", response.text("result.message"));
        ensure!(converted.len() == objects.len(), "it returned {} objects for {}", converted.len(), objects.len());

        for (object, converted) in objects.iter_mut().zip(converted) {
            // A webhook may not change any metadata except labels and annotations, so restore the rest.
            let before = std::mem::replace(*object, converted.clone());
            object.copy("metadata", &before);
            object.copy("metadata.labels", converted);
            object.copy("metadata.annotations", converted);
        }
        Ok(())
    }
}

/// Renames the fields that differ between the Events of the core group and those of `events.k8s.io`.
fn convert_event(event: &mut Value, api_version: &str) {
    for (core, newer) in EVENT_FIELDS {
        let (from, to) = if api_version == "v1" { (newer, core) } else { (core, newer) };
        let value = event[from].take();
        event.set(from, Value::Null);
        event.set(to, value);
    }
}
