//! Runs a program to its end.

use crate::oracle;
use std::ffi::OsStr;
use std::process::Command;

/// The outcome of a program.
#[derive(Clone, Debug)]
pub struct Ran {
    /// Whether its exit code was 0.
    pub is_done: bool,
    /// Its exit code; `None` if a signal ended it.
    pub code: Option<i32>,
    /// Its standard output.
    pub out: String,
    /// Its standard error.
    pub err: String,
    /// Its standard output, followed by its standard error.
    pub said: String,
    command: String,
}

impl Ran {
    /// Asserts that it succeeded.
    #[track_caller]
    pub fn assert_success(&self) {
        assert!(self.is_done, "{} ended with {:?}:\n{}", self.command, self.code, self.said);
    }

    /// Asserts that it succeeded; returns its standard output.
    #[track_caller]
    pub fn ok(&self) -> String {
        self.assert_success();
        self.out.clone()
    }

    /// Asserts that it failed, and printed `text`.
    #[track_caller]
    pub fn fails_with(&self, text: &str) {
        let Self { command, code, said, .. } = self;
        assert!(!self.is_done && said.contains(text), "{command} ended with {code:?}, not with {text:?}:\n{said}");
    }

    /// Its standard output, or all that it printed if it failed.
    pub fn result(self) -> Result<String, String> {
        if self.is_done { Ok(self.out) } else { Err(self.said) }
    }
}

/// Runs a command.
///
/// # Panics
///
/// Panics if the program does not start.
pub fn output(command: &mut Command) -> Ran {
    let ended = command.output().unwrap_or_else(|error| panic!("start {command:?}: {error}"));

    let out = String::from_utf8_lossy(&ended.stdout).into_owned();
    let err = String::from_utf8_lossy(&ended.stderr).into_owned();
    let said = format!("{out}{err}");
    Ran { is_done: ended.status.success(), code: ended.status.code(), out, err, said, command: format!("{command:?}") }
}

/// Runs a program with these arguments.
pub fn run(program: impl AsRef<OsStr>, arguments: impl IntoIterator<Item: AsRef<OsStr>>) -> Ran {
    output(Command::new(program).args(arguments))
}

/// Runs `mechi` with the words of `line`.
pub fn mechi(line: &str) -> Ran {
    run(oracle::mechi(), words(line))
}

/// Runs `mechictl` or an `etcdctl` at these endpoints, with the words of `line`.
pub fn ctl(program: impl AsRef<OsStr>, endpoints: &str, line: &str) -> Ran {
    run(program, ["--endpoints", endpoints].into_iter().chain(words(line)))
}

/// Splits a command line at spaces only, so that an argument may contain a line break.
fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split(' ').filter(|word| !word.is_empty())
}
