//! Reads passwords from the terminal without echo.

use crate::limits::LINE_BYTES_MAX;
use crate::output::out;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use std::io::{BufRead, IsTerminal, Read};

const BYTE_ORDER_MARK: &str = "\u{feff}";

/// A line of standard input, without its line ending.
pub(crate) struct Line {
    text: String,
    has_byte_order_mark: bool,
}

impl Line {
    /// The password in the line. As with etcdctl, surrounding spaces are removed.
    pub(crate) fn password(&self) -> &str {
        self.text.trim()
    }

    /// Returns the passwords that older programs would have read from this line, in case one of them set the user's
    /// password. mechictl up to 0.3.0 kept surrounding spaces. etcdctl, and mechictl up to 0.2.0, kept the byte order
    /// mark.
    pub(crate) fn older_passwords(&self) -> Vec<String> {
        let mut passwords = vec![self.text.clone()];
        if self.has_byte_order_mark {
            passwords.push(format!("{BYTE_ORDER_MARK}{}", self.text));
            passwords.push(format!("{BYTE_ORDER_MARK}{}", self.text.trim_end()));
        }

        passwords.dedup();
        passwords.retain(|password| password != self.password());
        passwords
    }
}

/// Asks for a password at the terminal, or reads a line if standard input is not a terminal.
///
/// # Errors
///
/// Standard input cannot be read, or the echo cannot be disabled.
pub(crate) fn ask(prompt: &str) -> Result<Line, String> {
    out(prompt);

    let stdin = std::io::stdin();
    let line = if stdin.is_terminal() {
        let original = tcgetattr(&stdin).map_err(|error| error.to_string())?;
        let mut without_echo = original.clone();
        without_echo.local_modes.remove(LocalModes::ECHO);

        tcsetattr(&stdin, OptionalActions::Flush, &without_echo).map_err(|error| error.to_string())?;
        let line = read_line();
        tcsetattr(&stdin, OptionalActions::Flush, &original).map_err(|error| error.to_string())?;
        line
    } else {
        read_line()
    };

    out("\n");
    line
}

/// Asks for a user's new password, twice.
pub(crate) fn ask_new(user: &str) -> Result<String, String> {
    let failed = |why: String| format!("failed to ask password: {why}");

    let first = ask(&format!("Password of {user}: ")).map_err(failed)?;
    if first.password().is_empty() {
        return Err("empty password".into());
    }

    let second = ask(&format!("Type password of {user} again for confirmation: ")).map_err(failed)?;
    if first.password() != second.password() {
        return Err("given passwords are different".into());
    }
    Ok(first.password().to_owned())
}

/// The password on the first line of standard input, for `--interactive=false`. Without a line it is empty.
///
/// # Errors
///
/// Standard input cannot be read, or is not text.
pub(crate) fn read() -> Result<String, String> {
    let line = read_line().map_err(|error| format!("failed to read the password: {error}"))?;
    Ok(line.password().to_owned())
}

fn read_line() -> Result<Line, String> {
    let mut bytes = Vec::new();
    let mut input = std::io::stdin().lock().take(LINE_BYTES_MAX);
    input.read_until(b'\n', &mut bytes).map_err(|error| error.to_string())?;

    // In little-endian UTF-16 a line feed is the bytes `0a 00`. The read stopped after `0a`, so add the zero.
    let is_utf16_le = bytes.starts_with(&[0xff, 0xfe]);
    if is_utf16_le && bytes.len() % 2 == 1 {
        bytes.push(0);
    }

    let text = mechi_text::encoding::decode(&bytes).map_err(|flaw| format!("standard input has {}", flaw.reason))?;
    let text = text.trim_end_matches(['\r', '\n']).to_owned();
    Ok(Line { text, has_byte_order_mark: bytes.starts_with(BYTE_ORDER_MARK.as_bytes()) })
}
