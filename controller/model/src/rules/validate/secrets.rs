//! Validates Secrets and ConfigMaps. Error messages never include their values.

use super::formats;
use super::place::{Check, Place};
use crate::json::Json;
use crate::limits::DATA_BYTES_MAX;
use crate::rules::FieldError;
use crate::rules::table::by_name;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Map, Value};

/// The functions that the rule tables (`pods.txt`, `kinds.txt`) can call by name. Each validates one field, given as a
/// [`Place`]: a JSON value together with its path.
pub(super) const CHECKS: &[(&str, Check)] = by_name!(data secret_type);

/// Keys must be valid and distinct, the values must fit the total size limit, and an immutable object must not change.
fn data(object: &Place<'_>) {
    let mut bytes = 0;
    for field in ["data", "binaryData"] {
        let is_base64 = field == "binaryData" || object.report.kind == "Secret";
        for (key, entry) in object.each_entry(field) {
            // The limit applies to the decoded size.
            bytes += if is_base64 { entry.str().trim_end_matches('=').len() * 3 / 4 } else { entry.str().len() };

            let key_as_value = Value::from(key);
            let key_place = entry.with_value(&key_as_value);
            formats::config_key(&key_place);
            if field == "binaryData" {
                key_place.must(object["data"].get(key).is_none(), "duplicate of key present in data");
            }
        }
    }
    if bytes > DATA_BYTES_MAX {
        object.field("data").fail(|path| FieldError::too_long(path, DATA_BYTES_MAX));
    }

    if object.old.is("immutable") {
        for name in ["data", "binaryData", "immutable"] {
            let field = object.field(name);
            if field.is_changed() {
                field.forbidden("field is immutable when `immutable` is set");
            }
        }
    }
}

/// A Secret must contain the keys that its type requires.
fn secret_type(secret: &Place<'_>) {
    match secret.text("type") {
        "kubernetes.io/tls" => require_keys(secret, &["tls.crt", "tls.key"]),
        "kubernetes.io/dockercfg" => require_json(secret, ".dockercfg"),
        "kubernetes.io/dockerconfigjson" => require_json(secret, ".dockerconfigjson"),
        // Either a username or a password is enough. If both are missing, both are reported.
        "kubernetes.io/basic-auth" if !secret.has("data.username") && !secret.has("data.password") => {
            require_keys(secret, &["username", "password"]);
        }
        "kubernetes.io/ssh-auth" => require_text(&secret.key("data", "ssh-privatekey")),
        "kubernetes.io/service-account-token" => {
            require_text(&secret.key("metadata.annotations", "kubernetes.io/service-account.name"));
        }
        _ => {}
    }
}

fn require_keys(secret: &Place<'_>, keys: &[&str]) {
    for key in keys {
        let entry = secret.key("data", key);
        if entry.is_null() {
            entry.report_missing();
        }
    }
}

fn require_json(secret: &Place<'_>, key: &str) {
    let entry = secret.key("data", key);
    if entry.is_null() {
        entry.report_missing();
        return;
    }

    let bytes = BASE64_STANDARD.decode(entry.str()).unwrap_or_default();
    let is_object = serde_json::from_slice::<Option<Map<String, Value>>>(&bytes).is_ok();
    entry.with_value(&"<secret contents redacted>".into()).must(is_object, "must be an object in JSON");
}

fn require_text(entry: &Place<'_>) {
    if entry.str().is_empty() {
        entry.report_missing();
    }
}
