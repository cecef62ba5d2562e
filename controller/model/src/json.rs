//! Reads and changes objects of any kind as JSON. A path names fields within each other, such as `spec.replicas`.

use serde_json::{Value, json};

/// A missing value, or one of another type, reads as empty.
pub trait Json {
    fn at(&self, path: &str) -> &Value;
    fn at_mut(&mut self, path: &str) -> Option<&mut Value>;

    /// Sets a value, and creates the objects above it. Null removes the value.
    fn set(&mut self, path: &str, value: impl Into<Value>);

    fn text(&self, path: &str) -> &str {
        self.at(path).as_str().unwrap_or_default()
    }

    fn int(&self, path: &str) -> i64 {
        self.at(path).as_i64().unwrap_or_default()
    }

    fn is(&self, path: &str) -> bool {
        *self.at(path) == true
    }

    fn has(&self, path: &str) -> bool {
        !self.at(path).is_null()
    }

    fn items(&self, path: &str) -> &[Value] {
        self.at(path).as_array().map_or(&[], Vec::as_slice)
    }

    fn items_mut(&mut self, path: &str) -> &mut [Value] {
        self.at_mut(path).and_then(Value::as_array_mut).map_or(&mut [], Vec::as_mut_slice)
    }

    fn texts(&self, path: &str) -> Vec<&str> {
        self.items(path).iter().filter_map(Value::as_str).collect()
    }

    fn entries(&self, path: &str) -> impl Iterator<Item = (&String, &Value)> {
        self.at(path).as_object().into_iter().flatten()
    }

    /// Sets a value unless there is one.
    fn fill(&mut self, path: &str, default: impl Into<Value>) {
        if !self.has(path) {
            self.set(path, default);
        }
    }

    fn push(&mut self, path: &str, item: impl Into<Value>) {
        self.set(path, [self.items(path), &[item.into()]].concat());
    }

    /// Takes a value, or its absence, from another object.
    fn copy(&mut self, path: &str, from: &Value) {
        self.set(path, from.at(path).clone());
    }

    fn name(&self) -> &str {
        self.text("metadata.name")
    }

    fn namespace(&self) -> &str {
        self.text("metadata.namespace")
    }

    fn is_terminating(&self) -> bool {
        self.has("metadata.deletionTimestamp")
    }

    /// The status condition of this type.
    fn condition(&self, r#type: &str) -> &Value {
        self.items("status.conditions").iter().find(|condition| condition["type"] == r#type).unwrap_or(&Value::Null)
    }
}

impl Json for Value {
    fn at(&self, path: &str) -> &Value {
        path.split_terminator('.').fold(self, |value, name| &value[name])
    }

    fn at_mut(&mut self, path: &str) -> Option<&mut Value> {
        path.split_terminator('.').try_fold(self, |value, name| value.get_mut(name))
    }

    fn set(&mut self, path: &str, value: impl Into<Value>) {
        let (value, (above, name)) = (value.into(), path.rsplit_once('.').unwrap_or(("", path)));
        if value.is_null() {
            self.at_mut(above).and_then(Value::as_object_mut).map(|object| object.remove(name));
            return;
        }
        *path.split('.').fold(self, |object, name| {
            if !object.is_object() {
                *object = json!({});
            }
            &mut object[name]
        }) = value;
    }
}

/// The number of lists and objects within each other.
pub fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// A string without its quotes, nothing for null, and any other value as JSON.
pub fn shown(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}
