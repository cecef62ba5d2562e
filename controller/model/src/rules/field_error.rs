//! What is wrong with a field, in Kubernetes' words.

use std::fmt;

/// What is wrong with a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldError {
    /// The field's path.
    pub path: String,
    problem: Problem,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Problem {
    Required { detail: String },
    Invalid { value: String, detail: String },
    Unsupported { value: String, supported: Vec<String> },
    Duplicate { value: String },
    Forbidden { detail: String },
    TooLong { bytes_max: usize },
    Other { reason: &'static str, message: String },
}

impl FieldError {
    /// The field is missing.
    pub fn required(path: impl Into<String>, detail: &str) -> Self {
        Self { path: path.into(), problem: Problem::Required { detail: detail.to_owned() } }
    }

    /// The value is invalid. The caller formats `value` as Go would.
    pub fn invalid(path: impl Into<String>, value: impl fmt::Display, detail: &str) -> Self {
        Self { path: path.into(), problem: Problem::Invalid { value: value.to_string(), detail: detail.to_owned() } }
    }

    /// The value is not one of `known`.
    pub fn unsupported(path: impl Into<String>, value: &str, known: &[&str]) -> Self {
        let supported = known.iter().map(|&name| name.to_owned()).collect();
        Self { path: path.into(), problem: Problem::Unsupported { value: value.to_owned(), supported } }
    }

    /// The value occurs twice.
    pub fn duplicate(path: impl Into<String>, value: &str) -> Self {
        Self { path: path.into(), problem: Problem::Duplicate { value: value.to_owned() } }
    }

    /// The field may not be set, or not be changed.
    pub fn forbidden(path: impl Into<String>, detail: &str) -> Self {
        Self { path: path.into(), problem: Problem::Forbidden { detail: detail.to_owned() } }
    }

    /// The value has more than `most` bytes.
    pub fn too_long(path: impl Into<String>, most: usize) -> Self {
        Self { path: path.into(), problem: Problem::TooLong { bytes_max: most } }
    }

    /// The value names nothing that exists.
    pub fn not_found(path: String, value: impl fmt::Display) -> Self {
        Self::other(path, "FieldValueNotFound", format!("Not found: {value}"))
    }

    /// The list has more than `most` items.
    pub fn too_many(path: String, count: usize, most: usize) -> Self {
        Self::other(path, "FieldValueTooMany", format!("Too many: {count}: must have at most {most} items"))
    }

    /// An error with a message of another form.
    pub fn other(path: impl Into<String>, reason: &'static str, message: String) -> Self {
        Self { path: path.into(), problem: Problem::Other { reason, message } }
    }

    /// The reason, for programs.
    pub fn reason(&self) -> &'static str {
        match self.problem {
            Problem::Required { .. } => "FieldValueRequired",
            Problem::Invalid { .. } => "FieldValueInvalid",
            Problem::Unsupported { .. } => "FieldValueNotSupported",
            Problem::Duplicate { .. } => "FieldValueDuplicate",
            Problem::Forbidden { .. } => "FieldValueForbidden",
            Problem::TooLong { .. } => "FieldValueTooLong",
            Problem::Other { reason, .. } => reason,
        }
    }

    /// The message without the path.
    pub(crate) fn message(&self) -> String {
        match &self.problem {
            Problem::Required { detail } if detail.is_empty() => "Required value".to_owned(),
            Problem::Required { detail } => format!("Required value: {detail}"),
            Problem::Invalid { value, detail } => format!("Invalid value: {value}: {detail}"),
            Problem::Unsupported { value, supported } => {
                let quoted: Vec<String> = supported.iter().map(|name| format!("{name:?}")).collect();
                format!("Unsupported value: {value:?}: supported values: {}", quoted.join(", "))
            }
            Problem::Duplicate { value } => format!("Duplicate value: {value:?}"),
            Problem::Forbidden { detail } => format!("Forbidden: {detail}"),
            Problem::TooLong { bytes_max } => format!("Too long: may not be more than {bytes_max} bytes"),
            Problem::Other { message, .. } => message.clone(),
        }
    }
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.path, self.message())
    }
}
