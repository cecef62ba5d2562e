//! Bounds what defaults add to an object, before anything is allocated: a default is copied into every item of a list,
//! and may have items with defaults itself.

use super::builtin::GO_ZERO;
use super::decode::{default_of_null, zero};
use super::{Schema, size};
use crate::json::Json;
use crate::limits::{DEFAULTS_BYTES_MAX, DEFAULTS_STEPS_MAX};
use serde_json::Value;

/// Returns about how many bytes [`super::decode::complete`] would add.
///
/// - Errors: it would add too many, or take too long.
pub fn check(schema: Schema<'_>, object: &Value) -> Result<usize, String> {
    let mut growth = Growth::default();
    growth.visit(schema, object).map_err(|why| format!("the defaults of {:?} {why}", object.name()))?;
    Ok(growth.bytes)
}

#[derive(Default)]
struct Growth {
    bytes: usize,
    steps: usize,
}

impl Growth {
    fn visit(&mut self, schema: Schema<'_>, value: &Value) -> Result<(), String> {
        match value {
            Value::Array(items) => {
                let schema = schema.item();
                items.iter().try_for_each(|item| match item.is_null().then(|| default_of_null(schema)).flatten() {
                    Some(default) => self.add(0, schema, default),
                    None => self.visit(schema, item),
                })
            }
            Value::Object(fields) => {
                for (name, field) in schema.get("properties").as_object().into_iter().flatten() {
                    self.steps += 1;
                    if self.steps > DEFAULTS_STEPS_MAX {
                        return Err(format!("need a look at more than {DEFAULTS_STEPS_MAX} fields of its schema"));
                    }
                    match field.get("default") {
                        _ if fields.contains_key(name) => {}
                        Some(default) => self.add(name.len() + r#""":"#.len(), Schema::new(field), default)?,
                        None if field[GO_ZERO] == "written" => {
                            self.add(name.len(), Schema::new(field), &zero(Schema::new(field)))?;
                        }
                        None => {}
                    }
                }
                for (name, _) in fields.iter().filter(|(_, value)| value.is_null()) {
                    let field = schema.field_or_any(name);
                    default_of_null(field).map_or(Ok(()), |default| self.add(0, field, default))?;
                }
                let mut parts = fields.iter().filter(|(_, value)| value.is_object() || value.is_array());
                parts.try_for_each(|(name, value)| self.visit(schema.field_or_any(name), value))
            }
            _ => Ok(()),
        }
    }

    fn add(&mut self, name_bytes: usize, schema: Schema<'_>, default: &Value) -> Result<(), String> {
        self.bytes += name_bytes + size(default);
        if self.bytes > DEFAULTS_BYTES_MAX {
            return Err(format!("would add more than {DEFAULTS_BYTES_MAX} bytes to it"));
        }
        self.visit(schema, default)
    }
}
