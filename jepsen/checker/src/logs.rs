//! Decides whether a server's log is free of panics, fatal errors and lost entries.
//!
//! It searches each line for the words `panic` and `fatal`, and for `to_commit X is out of range [last index Y]`. Raft
//! logs that message if a follower has lost entries that it had acknowledged.

use crate::limits::{LOG_LINE_BYTES_MAX, LOG_LINES_MAX};
use crate::verdict::{Finding, Verdict};
use std::io::{self, BufRead};

/// The start of a line in which the harness has recorded a violation. Such a line is always a finding, even if it
/// quotes an expected text.
const HARNESS_VIOLATION: &str = "fatal: harness:";

/// Searches one log. A line with one of the `expected` texts is the effect of a fault, and is ignored.
pub fn check(name: &str, log: impl BufRead, expected: &[&str]) -> io::Result<Verdict> {
    let mut findings = Vec::new();
    for (line, number) in log.split(b'\n').zip(1..) {
        let line = line?;
        let line = String::from_utf8_lossy(&line);

        let Some(rule) = broken_rule(&line) else { continue };
        let is_excused = !line.starts_with(HARNESS_VIOLATION) && expected.iter().any(|text| line.contains(text));
        if is_excused {
            continue;
        }

        findings.push(Finding::new(rule, format!("{name}:{number}: {}", excerpt(&line)), []));
        if findings.len() >= LOG_LINES_MAX {
            break;
        }
    }
    Ok(Verdict::of(findings))
}

fn broken_rule(line: &str) -> Option<&'static str> {
    let line = line.to_lowercase();
    if line.split_once("to_commit").is_some_and(|(_, rest)| rest.contains("out of range")) {
        return Some("lost-log");
    }
    ["panic", "fatal"].into_iter().find(|word| has_word_starting_with(&line, word))
}

/// Whether a word of the line begins with `prefix`: `panicked` begins with `panic`, and `dont_panic` does not.
fn has_word_starting_with(line: &str, prefix: &str) -> bool {
    let is_part_of_word = |letter: char| letter.is_alphanumeric() || letter == '_' || letter == '-';
    line.match_indices(prefix).any(|(offset, _)| !line[..offset].ends_with(is_part_of_word))
}

/// The first [`LOG_LINE_BYTES_MAX`] bytes of a line, without a split character.
fn excerpt(line: &str) -> &str {
    let mut end = line.len().min(LOG_LINE_BYTES_MAX);
    while !line.is_char_boundary(end) {
        end -= 1;
    }
    &line[..end]
}
