//! Reads typed values from flags, and collects their errors instead of stopping at the first.
//!
//! An operator should see all mistakes in one attempt. So a value that is refused is replaced by its type's default,
//! and the reading goes on. An error that only follows from an earlier one is left out.

use super::file;
use super::findings::Findings;
use super::flags::{Flags, Source};
use super::notice::Notice;
use super::value::{self, parse_bool, parse_uint};
use std::time::Duration;

/// The flags of a member, and what has been found wrong with them.
pub(super) struct FlagReader<'a> {
    pub(super) flags: &'a Flags,
    findings: &'a mut Findings,
}

impl<'a> FlagReader<'a> {
    pub(super) fn new(flags: &'a Flags, findings: &'a mut Findings) -> Self {
        Self { flags, findings }
    }

    /// Unwraps a value that was read from the flags called `names`. On an error, it records that and returns the type's
    /// default.
    pub(super) fn unwrap_or_refuse<T: Default>(&mut self, names: &[&str], result: Result<T, String>) -> T {
        match result {
            Ok(value) => value,
            Err(reason) => {
                self.refuse(names, reason);
                T::default()
            }
        }
    }

    /// Records an error that concerns the flags in `names`. It is skipped if one of these flags is malformed, because
    /// that has been reported already.
    pub(super) fn refuse(&mut self, names: &[&str], reason: String) {
        if names.iter().any(|name| self.flags.is_malformed(name)) {
            return;
        }

        let line = names.iter().find_map(|name| match self.flags.source(name) {
            Some((_, Source::File(line))) => Some(*line),
            _ => None,
        });
        let error = match (self.flags.file(), line) {
            (Some(path), Some(line)) => file::at(path, line, &reason),
            (Some(path), None) => format!("config file {path}: {reason}"),
            (None, _) => reason,
        };
        self.findings.refused.push(error);
    }

    /// Records that the file which the flag `name` names cannot be used.
    pub(super) fn refuse_file(&mut self, name: &str, reason: String) {
        self.refuse(&[name], reason);
        self.findings.has_unusable_file = true;
    }

    /// Records a line for the log.
    pub(super) fn note(&mut self, notice: Notice) {
        self.findings.notices.push(notice);
    }

    pub(super) fn boolean(&self, name: &str) -> bool {
        parse_bool(self.flags.get(name)) == Some(true)
    }

    /// A flag's value; `None` if it is empty.
    pub(super) fn text(&self, name: &str) -> Option<&'a str> {
        match self.flags.get(name) {
            "" => None,
            text => Some(text),
        }
    }

    pub(super) fn number<T: Default + TryFrom<u64>>(&mut self, name: &str) -> T {
        let number = parse_uint(self.flags.get(name)).ok().and_then(|number| T::try_from(number).ok());
        self.unwrap_or_refuse(&[name], number.ok_or_else(|| format!("--{name} is out of range")))
    }

    /// A duration that must not be negative.
    pub(super) fn duration(&mut self, name: &str) -> Duration {
        self.unwrap_or_refuse(&[name], value::duration(name, self.flags.get(name)))
    }

    /// Reads a duration. As in etcd, a negative value is accepted, and treated as 0.
    pub(super) fn duration_or_zero(&mut self, name: &str) -> Duration {
        let is_negative = value::parse_duration(self.flags.get(name)).is_some_and(|nanos| nanos < 0);
        if is_negative { Duration::ZERO } else { self.duration(name) }
    }

    /// A duration of at least a millisecond.
    pub(super) fn positive_duration(&mut self, name: &str) -> Duration {
        let result = match value::duration(name, self.flags.get(name)) {
            Ok(duration) if duration < Duration::from_millis(1) => {
                Err(format!("--{name} must be at least 1ms (set to {duration:?})"))
            }
            result => result,
        };
        self.unwrap_or_refuse(&[name], result)
    }
}
