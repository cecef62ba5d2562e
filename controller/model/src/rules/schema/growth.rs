//! Bounds what defaults add to an object, before anything is allocated.
//!
//! A default is copied into every item of a list, and may itself contain a list whose items get defaults. A small CRD
//! and a small object could thus exhaust the memory. This module traverses an object like [`super::decode::complete`],
//! but only counts the bytes that would be added.

use super::builtin::GO_ZERO;
use super::decode::{default_of_null, zero};
use super::{Schema, size};
use crate::json::Json;
use crate::limits::{DEFAULTS_BYTES_MAX, DEFAULTS_STEPS_MAX};
use serde_json::{Map, Value};

/// The quotes and the colon around a field's name.
const NAME_SYNTAX_BYTES: usize = 3;

/// Returns about how many bytes [`super::decode::complete`] would add.
///
/// # Errors
///
/// Fails if it would add too many bytes, or take too long.
pub fn check(schema: Schema<'_>, object: &Value) -> Result<usize, String> {
    let mut growth = Growth::default();
    growth.visit(schema, object).map_err(|why| format!("the defaults of {:?} {why}", object.name()))?;
    Ok(growth.bytes)
}

#[derive(Default)]
struct Growth {
    bytes: usize,
    /// The number of schema fields checked for a default so far.
    steps: usize,
}

impl Growth {
    fn visit(&mut self, schema: Schema<'_>, value: &Value) -> Result<(), String> {
        match value {
            Value::Array(items) => self.visit_items(schema.item(), items),
            Value::Object(fields) => self.visit_fields(schema, fields),
            _ => Ok(()),
        }
    }

    fn visit_items(&mut self, item_schema: Schema<'_>, items: &[Value]) -> Result<(), String> {
        for item in items {
            if item.is_null() {
                self.add_for_null(item_schema)?;
            } else {
                self.visit(item_schema, item)?;
            }
        }
        Ok(())
    }

    fn visit_fields(&mut self, schema: Schema<'_>, fields: &Map<String, Value>) -> Result<(), String> {
        for (name, field) in schema.properties() {
            self.steps += 1;
            if self.steps > DEFAULTS_STEPS_MAX {
                return Err(format!("need a look at more than {DEFAULTS_STEPS_MAX} fields of its schema"));
            }
            if fields.contains_key(name) {
                continue;
            }

            if let Some(default) = field.get("default") {
                self.add(name.len() + NAME_SYNTAX_BYTES, Schema::new(field), default)?;
            } else if field[GO_ZERO] == "written" {
                self.add(name.len(), Schema::new(field), &zero(Schema::new(field)))?;
            }
        }

        for (name, _) in fields.iter().filter(|(_, value)| value.is_null()) {
            self.add_for_null(schema.field_or_any(name))?;
        }
        for (name, value) in fields.iter().filter(|(_, value)| value.is_object() || value.is_array()) {
            self.visit(schema.field_or_any(name), value)?;
        }
        Ok(())
    }

    /// Counts the default that replaces a null, if there is one.
    fn add_for_null(&mut self, schema: Schema<'_>) -> Result<(), String> {
        match default_of_null(schema) {
            Some(default) => self.add(0, schema, default),
            None => Ok(()),
        }
    }

    /// Counts the bytes of a default, and recursively of the defaults for its own fields.
    fn add(&mut self, name_bytes: usize, schema: Schema<'_>, default: &Value) -> Result<(), String> {
        self.bytes += name_bytes + size(default);
        if self.bytes > DEFAULTS_BYTES_MAX {
            return Err(format!("would add more than {DEFAULTS_BYTES_MAX} bytes to it"));
        }
        self.visit(schema, default)
    }
}
