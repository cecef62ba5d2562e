//! Reads and changes objects of any kind as JSON.
//!
//! A path names nested fields, such as `spec.replicas`. The empty path names the value itself, so `value.text("")` is
//! the value as a string.

use serde_json::{Value, json};

/// Access to a JSON value by paths. As in Go, a missing value reads as empty. So does a value of another type.
pub trait Json {
    /// The value at a path; null if it is missing.
    fn at(&self, path: &str) -> &Value;

    /// A mutable reference to the value at a path.
    fn at_mut(&mut self, path: &str) -> Option<&mut Value>;

    /// Sets a value, creating any missing parent objects. Passing null or `None` removes the value.
    fn set(&mut self, path: &str, value: impl Into<Value>);

    /// The string at a path.
    fn text(&self, path: &str) -> &str {
        self.at(path).as_str().unwrap_or_default()
    }

    /// The integer at a path.
    fn int(&self, path: &str) -> i64 {
        self.at(path).as_i64().unwrap_or_default()
    }

    /// Whether the value at a path is `true`.
    fn is(&self, path: &str) -> bool {
        *self.at(path) == true
    }

    /// Whether a path has a value other than null.
    fn has(&self, path: &str) -> bool {
        !self.at(path).is_null()
    }

    /// The items of the list at a path.
    fn items(&self, path: &str) -> &[Value] {
        self.at(path).as_array().map_or(&[], Vec::as_slice)
    }

    /// The items of the list at a path, as a mutable slice.
    fn items_mut(&mut self, path: &str) -> &mut [Value] {
        self.at_mut(path).and_then(Value::as_array_mut).map_or(&mut [], Vec::as_mut_slice)
    }

    /// The strings in the list at a path.
    fn texts(&self, path: &str) -> Vec<&str> {
        self.items(path).iter().filter_map(Value::as_str).collect()
    }

    /// The names and values of the object at a path.
    fn entries(&self, path: &str) -> impl Iterator<Item = (&String, &Value)> {
        self.at(path).as_object().into_iter().flatten()
    }

    /// This value as a string.
    fn as_text(&self) -> &str {
        self.text("")
    }

    /// This value as an integer.
    fn as_int(&self) -> i64 {
        self.int("")
    }

    /// The items of this list.
    fn as_items(&self) -> &[Value] {
        self.items("")
    }

    /// The items of this list, as a mutable slice.
    fn as_items_mut(&mut self) -> &mut [Value] {
        self.items_mut("")
    }

    /// The strings in this list.
    fn as_texts(&self) -> Vec<&str> {
        self.texts("")
    }

    /// The names and values of this object.
    fn as_entries(&self) -> impl Iterator<Item = (&String, &Value)> {
        self.entries("")
    }

    /// Sets the value at a path if it is missing or null.
    fn fill(&mut self, path: &str, default: impl Into<Value>) {
        if !self.has(path) {
            self.set(path, default);
        }
    }

    /// Appends an item to the list at a path, and creates the list if it is missing.
    fn push(&mut self, path: &str, item: impl Into<Value>) {
        let mut items = self.items(path).to_vec();
        items.push(item.into());
        self.set(path, items);
    }

    /// Copies the value at a path from `from`. If it is missing in `from`, it is removed from `self`.
    fn copy(&mut self, path: &str, from: &Value) {
        self.set(path, from.at(path).clone());
    }

    /// The object's name.
    fn name(&self) -> &str {
        self.text("metadata.name")
    }

    /// The object's namespace.
    fn namespace(&self) -> &str {
        self.text("metadata.namespace")
    }

    /// Whether the object's deletion has begun.
    fn is_terminating(&self) -> bool {
        self.has("metadata.deletionTimestamp")
    }

    /// The status condition of this type; null if the object has none.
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
        let value = value.into();
        if value.is_null() {
            let (parent_path, name) = path.rsplit_once('.').unwrap_or(("", path));
            if let Some(Value::Object(parent)) = self.at_mut(parent_path) {
                parent.remove(name);
            }
            return;
        }

        let mut target = self;
        for name in path.split('.') {
            if !target.is_object() {
                *target = json!({});
            }
            target = &mut target[name];
        }
        *target = value;
    }
}

/// How deeply a value's lists and objects are nested. A scalar has depth 0.
pub fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}

/// Formats a value for a message: a string without its quotes, nothing for null, and any other value as JSON.
pub fn shown(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}
