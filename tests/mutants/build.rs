//! Copies the core into the build folder and patches the mutants into the copy.

// The library shares these two files. It exports their items, and only its tests read some fields of a mutant.
#![allow(dead_code, unreachable_pub)]

#[path = "src/patch.rs"]
mod patch;
#[path = "src/table.rs"]
mod table;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use table::TABLE;

const CORE: &str = "../../server/core/src";

/// The text of each file, by its path from the core's root.
type Sources = BTreeMap<PathBuf, String>;

fn main() {
    println!("cargo::rerun-if-changed={CORE}");
    let mut sources = Sources::new();
    read_folder(Path::new(CORE), &mut sources);

    let failures = apply_patches(&mut sources);
    if !failures.is_empty() {
        eprintln!("{}", failures.join("\n"));
        eprintln!("Adapt tests/mutants/src/table.rs to the core; docs/internals/testing.md says how.");
        std::process::exit(1);
    }

    prepare_for_inclusion(&mut sources);
    write_copy(&sources);
}

fn read_folder(folder: &Path, sources: &mut Sources) {
    for entry in fs::read_dir(folder).expect("list the core's files") {
        let path = entry.expect("list the core's files").path();
        if path.is_dir() {
            read_folder(&path, sources);
        } else {
            let name = path.strip_prefix(CORE).expect("the file lies in the core").to_owned();
            sources.insert(name, fs::read_to_string(&path).expect("read a file of the core"));
        }
    }
}

/// Patches every mutant of the core in. Returns a message for each patch that does not fit, so that one build names
/// all.
fn apply_patches(sources: &mut Sources) -> Vec<String> {
    let mut failures = Vec::new();
    for mutant in TABLE.iter().filter(|mutant| !mutant.is_of_server()) {
        let switch = format!("crate::mutants::active({:?})", mutant.name);

        for patch in mutant.patches {
            let text = sources.entry(patch.file.into()).or_default();
            match patch.apply(text, &switch) {
                Ok(patched) => *text = patched,
                Err(why) => failures.push(format!("mutant {}: {why}", mutant.name)),
            }
        }
    }
    failures
}

fn prepare_for_inclusion(sources: &mut Sources) {
    // `include!` accepts neither the documentation nor the attributes of a crate.
    let lib = sources.get_mut(Path::new("lib.rs")).expect("the core is a library");
    let is_inner = |line: &str| line.starts_with("//!") || line.starts_with("#![");
    *lib = lib.lines().filter(|line| !is_inner(line)).collect::<Vec<_>>().join("\n");

    // The unit tests and their helpers stay with the original. An empty `any()` is never true.
    for text in sources.values_mut() {
        *text = text.replace("#[cfg(test)]", "#[cfg(any())]");
    }
}

fn write_copy(sources: &Sources) {
    let root = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets OUT_DIR")).join("core");
    // A file that has moved must not stay in the copy.
    if root.exists() {
        fs::remove_dir_all(&root).expect("remove the last copy");
    }

    for (name, text) in sources {
        let path = root.join(name);
        fs::create_dir_all(path.parent().expect("the file lies in the copy")).expect("make a folder of the copy");
        fs::write(path, text).expect("write a file of the copy");
    }
}
