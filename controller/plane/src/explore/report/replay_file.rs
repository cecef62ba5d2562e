//! The file with the faults of a failed run, and the command that replays it.

use super::Test;
use anyhow::{Context as _, Result, ensure};
use clap::Args as _;
use mechi_apiserver::faults::{Fault, Injected};
use mechi_text::quote::shell_word;
use std::path::Path;

/// The flags that only steer a search.
const OF_SEARCH: [&str; 13] = [
    "explore",
    "time",
    "timeout",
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

/// Checks before the first run that the faults can be written, and would replace only other faults.
pub(super) fn check_target(path: &Path) -> Result<()> {
    if path.is_file() {
        let why = || format!("--faults-to would overwrite {}, which holds no faults", path.display());
        return read(path).map(drop).with_context(why);
    }
    check_writable("--faults-to", path)
}

pub(super) fn check_writable(flag: &str, path: &Path) -> Result<()> {
    ensure!(!path.is_dir(), "{flag} {} is a folder", path.display());
    if !path.exists() {
        let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        tempfile::tempfile_in(folder).with_context(|| format!("{flag} {} cannot be written", path.display()))?;
    }
    Ok(())
}

pub(super) fn write(path: &Path, faults: &[Injected]) -> Result<()> {
    let lines: String = faults.iter().map(|one| format!("{}\n", serde_json::json!(one.fault))).collect();
    std::fs::write(path, lines).with_context(|| format!("write the faults to {}", path.display()))
}

/// Reads one fault from each line that is not empty.
pub(super) fn read(path: &Path) -> Result<Vec<Fault>> {
    let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    let lines = text.trim_start_matches('\u{feff}').lines().zip(1..).filter(|(line, _)| !line.trim().is_empty());
    let parse = |line| {
        let fault: Fault = serde_json::from_str(line)?;
        ensure!(fault.nth > 0, "nth counts from 1");
        Ok(fault)
    };
    lines.map(|(line, number)| parse(line).with_context(|| format!("{}, line {number}", path.display()))).collect()
}

/// This process's command line, with `--replay` in place of the search.
pub(super) fn command(path: &Path) -> String {
    command_from(std::env::args_os().map(|word| word.to_string_lossy().into_owned()), path)
}

fn command_from(mut words: impl Iterator<Item = String>, path: &Path) -> String {
    let flags = Test::augment_args(clap::Command::new("test"));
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
        if !OF_SEARCH.contains(&name) {
            kept.extend([word].into_iter().chain(value));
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
