//! Copies the core into the build folder and patches the mutants into the copy.

// The tests read the other fields.
#[allow(dead_code)]
#[path = "src/patch.rs"]
mod patch;
#[path = "src/table.rs"]
mod table;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use table::TABLE;

const CORE: &str = "../../server/core/src";

fn main() {
    println!("cargo::rerun-if-changed={CORE}");
    let mut files = BTreeMap::new();
    read(Path::new(CORE), &mut files);
    let mut failures = Vec::new();
    for mutant in TABLE.iter().filter(|mutant| !mutant.is_of_server()) {
        for patch in mutant.patches {
            let text = files.entry(patch.file.into()).or_default();
            match patch.apply(text, &format!("crate::mutants::active({:?})", mutant.name)) {
                Ok(patched) => *text = patched,
                Err(why) => failures.push(format!("mutant {}: {why}", mutant.name)),
            }
        }
    }
    if !failures.is_empty() {
        eprintln!(
            "{}\nAdapt tests/mutants/src/table.rs to the core; docs/internals/testing.md says how.",
            failures.join("\n")
        );
        std::process::exit(1);
    }
    let lib = files.get_mut(Path::new("lib.rs")).expect("the core is a library");
    // `include!` takes no documentation of the crate itself.
    *lib = lib.lines().filter(|line| !line.starts_with("//!")).collect::<Vec<_>>().join("\n");
    let copy = PathBuf::from(std::env::var_os("OUT_DIR").expect("cargo sets it")).join("core");
    // A file that has moved must not stay in the copy.
    if copy.exists() {
        fs::remove_dir_all(&copy).expect("remove the last copy");
    }

    for (path, text) in files {
        let path = copy.join(path);
        fs::create_dir_all(path.parent().expect("it lies in the copy")).expect("make a folder of the copy");
        // The unit tests stay with the original, as does what only they need.
        fs::write(path, text.replace("#[cfg(test)]", "#[cfg(any())]")).expect("write a file of the copy");
    }
}

/// Reads all files below a folder of the core, by their path from its root.
fn read(folder: &Path, files: &mut BTreeMap<PathBuf, String>) {
    for entry in fs::read_dir(folder).expect("list the core's files") {
        let path = entry.expect("list the core's files").path();
        if path.is_dir() {
            read(&path, files);
        } else {
            let name = path.strip_prefix(CORE).expect("it lies in the core").to_owned();
            files.insert(name, fs::read_to_string(&path).expect("read a file of the core"));
        }
    }
}
