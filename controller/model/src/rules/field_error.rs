//! What is wrong with a field, in Kubernetes' words.

use std::fmt;

/// What is wrong with a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldError {
    /// The field's path.
    pub path: String,
    what: What,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum What {
    Required(String),
    Invalid(String, String),
    Unsupported(String, Vec<String>),
    Duplicate(String),
    Forbidden(String),
    TooLong(usize),
    /// A reason and a message.
    Other(&'static str, String),
}

impl FieldError {
    /// The field is missing.
    pub fn required(path: impl Into<String>, detail: &str) -> Self {
        Self { path: path.into(), what: What::Required(detail.to_owned()) }
    }

    /// The value, printed as Go prints it, is invalid.
    pub fn invalid(path: impl Into<String>, value: impl fmt::Display, detail: &str) -> Self {
        Self { path: path.into(), what: What::Invalid(value.to_string(), detail.to_owned()) }
    }

    /// The value is not one of `known`.
    pub fn unsupported(path: impl Into<String>, value: &str, known: &[&str]) -> Self {
        let known = known.iter().map(|&known| known.to_owned()).collect();
        Self { path: path.into(), what: What::Unsupported(value.to_owned(), known) }
    }

    /// The value occurs twice.
    pub fn duplicate(path: impl Into<String>, value: &str) -> Self {
        Self { path: path.into(), what: What::Duplicate(value.to_owned()) }
    }

    /// The field may not be set, or not be changed.
    pub fn forbidden(path: impl Into<String>, detail: &str) -> Self {
        Self { path: path.into(), what: What::Forbidden(detail.to_owned()) }
    }

    /// The value has more than `most` bytes.
    pub fn too_long(path: impl Into<String>, most: usize) -> Self {
        Self { path: path.into(), what: What::TooLong(most) }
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
        Self { path: path.into(), what: What::Other(reason, message) }
    }

    /// The reason, for programs.
    pub fn reason(&self) -> &'static str {
        match self.what {
            What::Required(_) => "FieldValueRequired",
            What::Invalid(..) => "FieldValueInvalid",
            What::Unsupported(..) => "FieldValueNotSupported",
            What::Duplicate(_) => "FieldValueDuplicate",
            What::Forbidden(_) => "FieldValueForbidden",
            What::TooLong(_) => "FieldValueTooLong",
            What::Other(reason, _) => reason,
        }
    }
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = &self.path;
        match &self.what {
            What::Required(detail) if detail.is_empty() => write!(f, "{path}: Required value"),
            What::Required(detail) => write!(f, "{path}: Required value: {detail}"),
            What::Invalid(value, detail) => write!(f, "{path}: Invalid value: {value}: {detail}"),
            What::Unsupported(value, known) => {
                let known: Vec<String> = known.iter().map(|known| format!("{known:?}")).collect();
                write!(f, "{path}: Unsupported value: {value:?}: supported values: {}", known.join(", "))
            }
            What::Duplicate(value) => write!(f, "{path}: Duplicate value: {value:?}"),
            What::Forbidden(detail) => write!(f, "{path}: Forbidden: {detail}"),
            What::TooLong(most) => write!(f, "{path}: Too long: may not be more than {most} bytes"),
            What::Other(_, message) => write!(f, "{path}: {message}"),
        }
    }
}
