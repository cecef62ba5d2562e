//! Lists, compares, copies and damages the files of a test.

use crate::command;
use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Calls `describe` on each file and folder below `root`, and returns the results by relative path.
pub fn walk<T>(root: &Path, describe: impl Fn(&Path, &Metadata) -> T) -> BTreeMap<PathBuf, T> {
    let mut found = BTreeMap::new();
    let mut unvisited = named(root, "");
    while let Some(path) = unvisited.pop() {
        let metadata = fs::metadata(&path).expect("a listed file exists");
        let relative = path.strip_prefix(root).expect("a listed file is below the root");
        found.insert(relative.to_owned(), describe(&path, &metadata));
        unvisited.extend(named(&path, ""));
    }
    found
}

/// The content of a file, for [`walk`]; a folder has empty content.
pub fn content(path: &Path, metadata: &Metadata) -> Vec<u8> {
    if metadata.is_dir() { Vec::new() } else { fs::read(path).expect("a test's file is readable") }
}

/// The entries of a folder whose names end in `suffix`, ascending; none if there is no such folder.
pub fn named(folder: &Path, suffix: &str) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(folder) else { return Vec::new() };

    let paths = entries.flatten().map(|entry| entry.path());
    let mut found: Vec<_> = paths.filter(|path| name(path).ends_with(suffix)).collect();
    found.sort();
    found
}

/// The last part of a path.
pub fn name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).expect("a test's file has a name in UTF-8")
}

/// Replaces the folder `to`, which need not exist, with a copy of `from`.
pub fn copy(from: &Path, to: &Path) {
    if to.exists() {
        fs::remove_dir_all(to).expect("a test's folder is writable");
    }
    command::run("cp", [Path::new("-a"), from, to]).assert_success();
}

/// Flips a bit of the byte at `offset`.
pub fn flip(path: &Path, offset: u64) {
    let file = fs::File::options().read(true).write(true).open(path).expect("a test's file is writable");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("the file is long enough");
    file.write_all_at(&[byte[0] ^ 0x10], offset).expect("a test's file is writable");
}
