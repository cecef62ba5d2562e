//! Finds duplicate fields in a request body. This needs a separate pass, because the decoders silently keep the last
//! value of a field.

use crate::limits::{BODY_BYTES_MAX, JSON_DEPTH_MAX, WARNINGS_MAX};
use mechi_model::rules::schema::Path;
use mechi_text::{encoding, yaml};
use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use std::collections::HashSet;

/// Describes the first [`WARNINGS_MAX`] duplicates in a body of JSON or YAML. A syntax error ends the search.
pub(crate) fn find(media_type: &str, body: &[u8]) -> Vec<String> {
    let mut found = Vec::new();
    let walk = Walk { path: &Path::Root(""), found: &mut found };
    let is_json = walk.deserialize(&mut serde_json::Deserializer::from_slice(body)).is_ok();

    if !is_json && media_type.ends_with("yaml") {
        found.clear();
        if let Some(root) = parse_yaml(body) {
            find_in_yaml(&root, &mut found);
        }
    }
    found
}

fn parse_yaml(body: &[u8]) -> Option<yaml::Node> {
    let bounds =
        yaml::Bounds { depth: JSON_DEPTH_MAX, values: usize::MAX, copied_bytes: BODY_BYTES_MAX, other_tags: true };
    let text = encoding::decode(body).ok()?;
    yaml::parse(&text, bounds).ok()?.root
}

fn find_in_yaml(node: &yaml::Node, found: &mut Vec<String>) {
    match &node.value {
        yaml::Value::Scalar { .. } => {}
        yaml::Value::List(items) => {
            for item in items.iter() {
                find_in_yaml(item, found);
            }
        }
        yaml::Value::Mapping(entries) => {
            let mut seen = HashSet::new();
            for entry in entries.iter().filter(|entry| !entry.merged) {
                let is_duplicate = !seen.insert(&entry.key);
                if is_duplicate && found.len() < WARNINGS_MAX {
                    found.push(format!("line {}: key {:?} already set in map", entry.line, entry.key));
                }
                find_in_yaml(&entry.node, found);
            }
        }
    }
}

/// Visits a value of JSON without building it, and adds its duplicates to `found`.
struct Walk<'a> {
    path: &'a Path<'a>,
    found: &'a mut Vec<String>,
}

impl<'de> DeserializeSeed<'de> for Walk<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

macro_rules! skip_scalars {
    ($($method:ident($($type:ty)?))*) => {
        $(fn $method<E>(self $(, _: $type)?) -> Result<(), E> {
            Ok(())
        })*
    };
}

impl<'de> Visitor<'de> for Walk<'_> {
    type Value = ();

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("any value")
    }

    skip_scalars! { visit_unit() visit_bool(bool) visit_i64(i64) visit_u64(u64) visit_f64(f64) visit_str(&str) }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let mut index = 0;
        while items.next_element_seed(Walk { path: &Path::Item(self.path, index), found: self.found })?.is_some() {
            index += 1;
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let mut seen = HashSet::new();
        while let Some(name) = fields.next_key::<String>()? {
            if seen.contains(&name) && self.found.len() < WARNINGS_MAX {
                self.found.push(format!("duplicate field {:?}", self.path.join(&name)));
            }
            fields.next_value_seed(Walk { path: &Path::Field(self.path, &name), found: self.found })?;
            seen.insert(name);
        }
        Ok(())
    }
}
