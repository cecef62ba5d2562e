//! The report of many runs: one HTML file without scripts.

mod load;
mod run;
mod chart;
mod page;

use crate::run_files::OPTIONS;
use anyhow::{Context, Result};
use run::Run;
use std::fs;
use std::path::{Path, PathBuf};

/// How many levels below its root a report looks for runs.
const SEARCH_DEPTH: usize = 2;

/// Writes the report of all runs in or below `root` to `out`.
///
/// A run is a folder with the file [`OPTIONS`]. The report also lists runs without a verdict, and unreadable ones.
pub fn write(root: &Path, out: &Path) -> Result<()> {
    let mut dirs = find_runs(root, SEARCH_DEPTH)?;
    dirs.sort();

    let runs: Vec<Run> = dirs.iter().map(|dir| Run::read(dir)).collect();
    fs::write(out, page::html(&runs)).with_context(|| format!("write {}", out.display()))
}

fn find_runs(dir: &Path, depth: usize) -> Result<Vec<PathBuf>> {
    if dir.join(OPTIONS).is_file() {
        return Ok(vec![dir.to_owned()]);
    }
    if depth == 0 {
        return Ok(Vec::new());
    }

    let mut runs = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("list {}", dir.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            runs.extend(find_runs(&path, depth - 1)?);
        }
    }
    Ok(runs)
}

#[cfg(test)]
mod tests;
