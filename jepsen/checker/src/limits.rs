//! The bounds of the checkers.

/// Nesting depth of an EDN form, which bounds the parser's recursion. A deeper form is an error.
pub const EDN_DEPTH_MAX: usize = 64;

/// Bytes in one EDN form. A longer form is an error.
pub const EDN_FORM_BYTES_MAX: usize = 64 << 20;

/// How many times the revision oracle may guess which operation wrote a revision, before it gives up with the verdict
/// `unknown`. If the stored values are large, this many guesses take a few minutes.
pub const ORACLE_GUESSES_MAX: usize = 30_000;

/// Findings that one checker lists.
pub const FINDINGS_MAX: usize = 20;

/// Operations in one picture.
pub const PICTURE_OPS_MAX: usize = 200;

/// Suspicious lines that are quoted from one server's log.
pub const LOG_LINES_MAX: usize = 20;

/// Bytes of one line of a log that are quoted.
pub const LOG_LINE_BYTES_MAX: usize = 400;
