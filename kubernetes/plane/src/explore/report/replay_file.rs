//! The file with the faults of a failed run, and the command that replays it.

use crate::explore::flags::Test;
use anyhow::{Context as _, Result, ensure};
use clap::Args as _;
use mechi_apiserver::faults::{Fault, Injected};
use mechi_text::quote::shell_word;
use std::path::Path;

/// The flags that apply only to a search, and are left out of the replay command.
const SEARCH_FLAGS: [&str; 13] = [
    "explore",
    "time",
    "no-pairs",
    "runs",
    "fail-fast",
    "report",
    "junit",
    "jobs",
    "seed",
    "seeds",
    "faults",
    "faults-to",
    "no-shrink",
];

/// Checks before the first run that `path` is either an existing replay file, or can be created.
pub(crate) fn check_target(path: &Path) -> Result<()> {
    if path.is_file() {
        let why = || format!("--faults-to would overwrite {}, which holds no faults", path.display());
        return read(path).map(drop).with_context(why);
    }
    check_writable("--faults-to", path)
}

pub(crate) fn check_writable(flag: &str, path: &Path) -> Result<()> {
    ensure!(!path.is_dir(), "{flag} {} is a folder", path.display());
    if !path.exists() {
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        tempfile::tempfile_in(folder).with_context(|| format!("{flag} {} cannot be written", path.display()))?;
    }
    Ok(())
}

pub(crate) fn write(path: &Path, faults: &[Injected]) -> Result<()> {
    let lines: String = faults.iter().map(|injected| format!("{}\n", serde_json::json!(injected.fault))).collect();
    std::fs::write(path, lines).with_context(|| format!("write the faults to {}", path.display()))
}

/// Reads one fault from each line that is not empty.
pub(crate) fn read(path: &Path) -> Result<Vec<Fault>> {
    let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;

    let mut faults = Vec::new();
    for (line, number) in text.trim_start_matches('\u{feff}').lines().zip(1..) {
        if !line.trim().is_empty() {
            faults.push(parse(line).with_context(|| format!("{}, line {number}", path.display()))?);
        }
    }
    Ok(faults)
}

fn parse(line: &str) -> Result<Fault> {
    ensure!(!line.starts_with("== "), "this is a finding's log; its faults are in the .jsonl file beside it");
    let fault: Fault = serde_json::from_str(line)?;
    ensure!(fault.nth > 0, "nth counts from 1");
    Ok(fault)
}

/// This process's command line, with `--replay` in place of the search.
pub(crate) fn command(path: &Path) -> String {
    command_from(std::env::args_os().map(|word| word.to_string_lossy().into_owned()), path)
}

fn command_from(mut words: impl Iterator<Item = String>, path: &Path) -> String {
    let flags = Test::augment_args(clap::Command::new("test"));

    // The first two words are the program and `test`.
    let mut kept: Vec<String> = words.by_ref().take(2).collect();
    kept.extend(["--replay".to_owned(), path.to_string_lossy().into_owned()]);

    while let Some(word) = words.next() {
        if word == "--" {
            kept.push(word);
            break;
        }

        let name = word.trim_start_matches("--").split('=').next().unwrap_or_default();
        let flag = flags.get_arguments().find(|flag| flag.get_long() == Some(name));
        let has_value = !word.contains('=') && flag.is_some_and(|flag| flag.get_action().takes_values());
        let value = if has_value { words.next() } else { None };
        if !SEARCH_FLAGS.contains(&name) {
            kept.push(word);
            if let Some(value) = value {
                kept.push(value);
            }
        }
    }

    kept.into_iter().chain(words).map(|word| shell_word(&word)).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_replay_keeps_every_word_but_those_of_the_search() {
        let words = "m|test|--explore|--time|5m|--jobs=2|--operator|it's --time|--nodes=0|--fail-fast|--|t|--seed|1|";
        let command = command_from(words.split('|').map(str::to_owned), Path::new("a b"));
        assert_eq!(command, r"m test --replay 'a b' --operator 'it'\''s --time' --nodes=0 -- t --seed 1 ''");
    }
}
