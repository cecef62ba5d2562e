//! etcdctl's exit codes and their messages.

use std::fmt::Display;

/// A failure that has no more specific exit code.
pub(crate) const ERROR: u8 = 1;
/// The server was not reached, or a lease's stream broke.
pub(crate) const BAD_CONNECTION: u8 = 2;
/// Invalid lines of a transaction or of an interactive watch.
pub(crate) const INVALID_INPUT: u8 = 3;
/// An unsupported value of a flag.
pub(crate) const BAD_FEATURE: u8 = 4;
/// The server ended a watch, or a snapshot or an undo was cut short.
pub(crate) const INTERRUPTED: u8 = 5;
/// An undo ran to its end, but skipped some of the keys that it should have changed.
pub(crate) const INCOMPLETE: u8 = 6;
/// Wrong arguments.
pub(crate) const BAD_ARGS: u8 = 128;

/// An error that ends the program with a nonzero exit code.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Exit {
    /// The process's exit code.
    pub(crate) code: u8,
    /// The message after `Error: `; none if it was printed already.
    pub(crate) message: Option<String>,
}

impl Exit {
    /// Ends with `code` and a message.
    pub(crate) fn new(code: u8, message: impl Display) -> Self {
        Self { code, message: Some(message.to_string()) }
    }

    /// Ends with `code` without a message, since it was printed already.
    pub(crate) fn silent(code: u8) -> Self {
        Self { code, message: None }
    }
}

/// An [`Exit`] for wrong arguments.
pub(crate) fn bad_args(message: impl Display) -> Exit {
    Exit::new(BAD_ARGS, message)
}
