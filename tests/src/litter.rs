//! Files and folders that an operator leaves among those of a member, and the check that they are unchanged.

use anyhow::{Result, ensure};
use std::fs;
use std::path::{Path, PathBuf};

/// Paths that resemble Mechi's own; `#` stands for the mark of one scattering.
const PATHS: [&str; 10] = [
    "backups#/db",
    "notes#.tmp",
    "copy#.snap",
    "copy#.chunk",
    "copy#.part",
    "copy#.free",
    "store-v5.bak#/checkpoint",
    "aside-old#/db",
    "evidence-old#/db",
    "+#/db",
];

/// A file that tells the folders that have this litter from their successors.
const MARKER: &str = "litter#";

/// The foreign files of one scattering. Each holds its own path.
#[derive(Debug)]
pub struct Litter {
    /// The marker of each root, with the files below that root.
    roots: Vec<(PathBuf, Vec<PathBuf>)>,
}

impl Litter {
    /// Leaves files and folders in each of the `roots`, and in every folder below them that is not litter itself. The
    /// `mark` consists of at most four digits, and differs from that of earlier calls.
    pub fn scatter(roots: &[PathBuf], mark: &str) -> Self {
        let scatter_below = |root: &PathBuf| {
            let marker = root.join(MARKER.replace('#', mark));
            let mut files = Vec::new();
            for folder in folders(root) {
                let paths = PATHS.iter().map(|path| folder.join(path.replace('#', mark)));
                // A running member may just have deleted the folder.
                files.extend(paths.filter(|path| write(&folder, path).is_ok()));
            }
            write(root, &marker).expect("the folder is writable");
            (marker, files)
        };
        Self { roots: roots.iter().map(scatter_below).collect() }
    }

    /// Checks that every file is as it was.
    pub fn check(&self) -> Result<()> {
        self.roots.iter().flat_map(|(marker, files)| files.iter().chain([marker])).try_for_each(|path| check(path))
    }

    /// Forgets the files below `folder`, which the operator is about to move.
    pub fn forget_below(&mut self, folder: &Path) {
        for (_, files) in &mut self.roots {
            files.retain(|path| !path.starts_with(folder));
        }
    }

    /// Forgets the roots that the operator has wiped, moved or replaced since.
    pub fn forget_replaced(&mut self) {
        self.roots.retain(|(marker, _)| check(marker).is_ok());
    }
}

/// The root, and the folders below it that have no litter's name.
fn folders(root: &Path) -> Vec<PathBuf> {
    let is_litter = |name: &str| {
        PATHS.iter().filter_map(|path| path.split_once('#')).any(|(beginning, _)| name.starts_with(beginning))
    };

    let mut found = vec![root.to_owned()];
    for entry in fs::read_dir(root).into_iter().flatten().flatten() {
        if entry.path().is_dir() && !is_litter(&entry.file_name().to_string_lossy()) {
            found.extend(folders(&entry.path()));
        }
    }
    found
}

/// Writes a file in `folder`, or in a new subfolder of it.
fn write(folder: &Path, path: &Path) -> std::io::Result<()> {
    if let Some(subfolder) = path.parent().filter(|parent| *parent != folder) {
        fs::create_dir(subfolder)?;
    }
    fs::write(path, path.as_os_str().as_encoded_bytes())
}

fn check(path: &Path) -> Result<()> {
    let is_unchanged = fs::read(path).is_ok_and(|bytes| bytes == path.as_os_str().as_encoded_bytes());
    ensure!(is_unchanged, "the operator's file {} has changed or is gone", path.display());
    Ok(())
}
