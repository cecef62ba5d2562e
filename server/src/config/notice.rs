//! Messages from reading the configuration, kept until logging is set up.

use std::fmt;

/// One pending log line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notice {
    /// Whether the line is logged as a warning, rather than at the info level.
    pub warning: bool,
    /// The line's `msg`.
    pub message: String,
    /// The line's other fields.
    pub fields: Vec<(&'static str, String)>,
}

impl Notice {
    /// Makes a warning.
    pub fn warn(message: impl Into<String>) -> Self {
        Self { warning: true, message: message.into(), fields: Vec::new() }
    }

    /// Makes an informational notice.
    pub fn info(message: impl Into<String>) -> Self {
        Self { warning: false, message: message.into(), fields: Vec::new() }
    }

    /// Adds a field.
    pub fn with(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.fields.push((name, value.into()));
        self
    }
}

impl fmt::Display for Notice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        for (name, value) in &self.fields {
            write!(f, " {name}={value}")?;
        }
        Ok(())
    }
}
