//! The bounds of the checkers; beyond one of them, the verdict is `unknown` with the reason.

/// Nesting depth of an EDN form, which bounds the reader's recursion.
pub const EDN_DEPTH_MAX: usize = 64;

/// Bytes in one EDN form.
pub const EDN_FORM_BYTES_MAX: usize = 64 << 20;

/// Guesses at writers of revisions that the revision oracle may try; up to some minutes with large values.
pub const ORACLE_CHOICES_MAX: usize = 30_000;

/// Findings that one checker lists.
pub const FINDINGS_MAX: usize = 20;

/// Operations in one picture.
pub const PICTURE_OPS_MAX: usize = 200;

/// Suspicious lines that are quoted from one server's log.
pub const LOG_LINES_MAX: usize = 20;

/// Bytes of one line of a log that are quoted.
pub const LOG_LINE_BYTES_MAX: usize = 400;
