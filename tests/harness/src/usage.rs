//! Checks help texts and error messages of this project's own command lines.

use crate::command::{Ran, run};
use std::collections::BTreeSet;
use std::path::Path;

/// The longest line of a help text.
const LINE_CHARS_MAX: usize = 130;

/// Calls `words… --help` and checks that the output contains `promised`: options with their values and defaults.
///
/// # Panics
///
/// Panics if the exit code is not 0, the first line does not describe the program, or text is missing.
pub fn helps(program: &Path, words: &[&str], promised: &[&str]) {
    for flag in ["--help", "-h"] {
        let Ran { code, out, err, .. } = run(program, [words, &[flag]].concat());
        assert_eq!((code, err.as_str()), (Some(0), ""), "{out}");

        let mut lines = out.lines();
        let has_summary = lines.next().is_some_and(|summary| summary.len() > 20) && lines.next() == Some("");
        assert!(has_summary, "no line of about: {out}");
        assert!(out.contains("\nUsage: ") && out.contains("\nOptions:\n") && out.contains("\nExample"), "{out}");

        if flag == "--help" {
            for text in promised {
                assert!(out.contains(text), "{text:?} is not in\n{out}");
            }
        }

        let long = out.lines().find(|line| line.chars().count() > LINE_CHARS_MAX);
        assert_eq!(long, None, "a line of more than {LINE_CHARS_MAX} characters");
    }
}

/// Checks the error message of each invalid command line.
///
/// # Panics
///
/// Panics if the exit code is not 2 (which etcd uses for an invalid flag), or if the message differs.
pub fn refuses(program: &Path, table: &[(&str, &str)]) {
    for (line, sentence) in table {
        let Ran { code, out, err, .. } = run(program, line.split_whitespace());
        assert_eq!((code, out.as_str()), (Some(2), ""), "{line}: {err}");
        assert!(err.starts_with(&format!("error: {sentence}")), "{line}: {sentence:?} is not what begins\n{err}");
        assert!(err.contains("--help"), "{line}: help is not named in\n{err}");
    }
}

/// Which of `words` occur in a program's file.
///
/// # Panics
///
/// Panics if the file cannot be read.
pub fn words_in<'a>(program: &Path, words: &[&'a str]) -> BTreeSet<&'a str> {
    let bytes = std::fs::read(program).unwrap_or_else(|error| panic!("read {}: {error}", program.display()));

    // A program has hundreds of megabytes, so compare the words only at positions where one of their first bytes
    // occurs.
    let mut begins_a_word = [false; 256];
    for first in words.iter().filter_map(|word| word.bytes().next()) {
        begins_a_word[usize::from(first)] = true;
    }

    let mut found = BTreeSet::new();
    for (offset, byte) in bytes.iter().enumerate() {
        if begins_a_word[usize::from(*byte)] {
            found.extend(words.iter().filter(|word| bytes[offset..].starts_with(word.as_bytes())));
        }
    }
    found
}
