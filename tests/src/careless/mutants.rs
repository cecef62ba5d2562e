//! A build of `mechi` with the server's mutants, of which the variable `VARIABLE` switches one on.
//!
//! Their guards are in the server, so the patches are applied to a copy of the whole tree.

use super::Plan;
use anyhow::{Context, Error, Result, ensure};
use mechi_mutants::mutants::{Finder, Mutant, TABLE};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const VARIABLE: &str = "MECHI_MUTANT";

/// The seeds among which a mutant's sequences are chosen.
const SEEDS: u64 = 3_000;

/// The server's mutants, each with the sequences that are likely to need its guard, and the rules that must find it.
pub fn all() -> impl Iterator<Item = (&'static Mutant, Vec<Plan>, &'static [&'static str])> {
    TABLE.iter().filter_map(|mutant| {
        let [Finder::Operator(parts, rules)] = mutant.finders else { return None };
        let plans = (0..SEEDS).flat_map(|seed| [Plan::draw(seed), Plan::draw_takeover(seed)]);
        Some((
            mutant,
            plans.filter(|plan| parts.iter().all(|part| format!("{plan:?}").contains(part))).collect(),
            *rules,
        ))
    })
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Copies the tree into `folder`, and builds `mechi` with all mutants there.
pub fn build(folder: &Path) -> Result<()> {
    let tree = folder.join("tree");
    std::fs::create_dir_all(&tree)?;
    let copy = "git ls-files -z --cached --others --exclude-standard | tar --create --null --files-from=- | tar --extract -C \"$0\"";
    ensure!(Command::new("sh").args(["-c", copy]).arg(&tree).current_dir(root()).status()?.success(), "copy the tree");
    for Mutant { name, patches, .. } in TABLE.iter().filter(|mutant| mutant.is_of_server()) {
        let switch = format!("std::env::var({VARIABLE:?}).is_ok_and(|on| on == {name:?})");
        for patch in *patches {
            let file = tree.join(patch.file);
            std::fs::write(&file, patch.apply(&std::fs::read_to_string(&file)?, &switch).map_err(Error::msg)?)?;
        }
    }
    let mut cargo = Command::new("cargo");
    // With the features of the other tests, tests/rustc builds the server in a quarter of the time.
    cargo.args(["build", "--locked", "--workspace", "--features=mechi-tests/failpoints"]);
    cargo.args(["--bin=mechi", "--target-dir=../build"]);
    ensure!(cargo.current_dir(&tree).status().context("start cargo")?.success(), "build the mutants");
    Ok(())
}

/// Writes a program into the `folder` of [`build`] that starts `mechi` with a mutant; returns its path.
pub fn program(mutant: &Mutant, folder: &Path) -> Result<PathBuf> {
    let path = folder.join(mutant.name);
    let script = format!("#!/bin/sh\n{VARIABLE}={} exec \"${{0%/*}}/build/debug/mechi\" \"$@\"\n", mutant.name);
    std::fs::write(&path, script)?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))?;
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_patch_finds_its_text_and_each_mutant_a_sequence() {
        assert!(all().count() >= 8);
        for (mutant, plans, _) in all() {
            assert!(!plans.is_empty(), "{}", mutant.name);
            for patch in mutant.patches {
                patch.apply(&std::fs::read_to_string(root().join(patch.file)).unwrap(), "true").unwrap();
            }
        }
    }
}
