//! The notices and errors that reading the configuration produces.

use super::notice::Notice;

/// Lines for the log, and errors. All errors are gathered, so that one attempt shows them all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    /// Lines for the log.
    pub notices: Vec<Notice>,
    /// Malformed flags, in the words of Go's `flag` package: they make the start fail with the usage and exit code 2.
    pub malformed: Vec<String>,
    /// All other errors. They make the start fail with exit code 1.
    pub refused: Vec<String>,
    /// Whether the config file cannot be read, or a TLS file cannot be used. A later start may then succeed with the
    /// same flags: a certificate may not be issued yet, or a volume not yet mounted.
    pub has_unusable_file: bool,
}

impl Findings {
    /// Whether nothing is wrong so far.
    pub fn is_clean(&self) -> bool {
        self.malformed.is_empty() && self.refused.is_empty()
    }

    /// All errors, malformed flags first.
    pub fn errors(&self) -> impl Iterator<Item = &str> {
        self.malformed.iter().chain(&self.refused).map(String::as_str)
    }
}
