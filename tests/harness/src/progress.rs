//! Progress of a long run, on a terminal.

use std::io::{IsTerminal, Write};

/// Replaces the progress line on a terminal; writes nothing to a pipe.
pub fn progress(text: &str) {
    if std::io::stderr().is_terminal() {
        // Progress that cannot be written is not worth an error.
        let _ = write!(std::io::stderr(), "\r\x1b[K{text}");
    }
}
