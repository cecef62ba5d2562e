//! Writes to standard output and standard error, each message in one write.

use crate::quoting;
use serde::Serialize;
use std::io::{ErrorKind, Write};
use std::process::exit;

/// The exit code after a broken pipe, as shells report it.
const BROKEN_PIPE: i32 = 141;

/// Writes to standard output.
pub(crate) fn out(bytes: impl AsRef<[u8]>) {
    write_or_exit(std::io::stdout().lock(), bytes.as_ref());
}

/// Writes a line of JSON to standard output. It may contain untrusted text, so unprintable characters are escaped.
pub(crate) fn say_json(value: impl Serialize) {
    let json = serde_json::to_string(&value).expect("our types have only strings as keys");
    out(quoting::json(&json) + "\n");
}

/// Writes a line to standard error.
pub(crate) fn complain(line: &str) {
    write_or_exit(std::io::stderr().lock(), format!("{line}\n").as_bytes());
}

fn write_or_exit(mut stream: impl Write, bytes: &[u8]) {
    let Err(error) = stream.write_all(bytes).and_then(|()| stream.flush()) else { return };
    if error.kind() == ErrorKind::BrokenPipe {
        exit(BROKEN_PIPE);
    }

    // Ignore a second failure: the stream that failed may be standard error itself.
    let _ = writeln!(std::io::stderr(), "Error: write the output: {error}");
    exit(1);
}

/// Prints a line like `println!`, but ends the program silently if the pipe is broken.
macro_rules! say {
    ($($arg:tt)*) => { $crate::output::out(format!("{}\n", format_args!($($arg)*))) };
}
pub(crate) use say;
