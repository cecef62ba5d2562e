//! Writes certificates and keys: all files of a folder at once, and single files atomically.

use anyhow::{Context, Result, anyhow, bail};
use rcgen::KeyPair;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

/// Creates a folder that only its owner can enter, unless it exists.
pub(crate) fn make_folder(path: &Path) -> Result<()> {
    DirBuilder::new().mode(0o700).recursive(true).create(path).with_context(|| format!("create {}", path.display()))
}

/// Atomically creates a folder that contains `files`, given as pairs of name and content.
pub(crate) fn create_folder(path: &Path, files: &[(impl AsRef<str>, String)]) -> Result<()> {
    let parent = path.parent().context("the folder has no place")?;
    make_folder(parent)?;

    let temporary = temporary(path);
    let created = fill_and_rename(&temporary, path, files).and_then(|()| sync(parent));
    if created.is_err() {
        // There may be nothing to remove.
        let _ = fs::remove_dir_all(&temporary);
    }
    created.with_context(|| format!("create {}", path.display()))
}

fn fill_and_rename(temporary: &Path, path: &Path, files: &[(impl AsRef<str>, String)]) -> Result<()> {
    DirBuilder::new().mode(0o700).create(temporary)?;
    for (name, text) in files {
        write_new(&temporary.join(name.as_ref()), text)?;
    }
    sync(temporary)?;

    // The rename fails if `path` exists, unless it is an empty folder.
    fs::rename(temporary, path)?;
    Ok(())
}

/// Removes a folder with its files. It is first renamed to a hidden name, so that a crash leaves no partial folder at
/// `path`.
pub(crate) fn remove_folder(path: &Path) -> Result<()> {
    hide_and_remove(path).with_context(|| format!("remove {}", path.display()))
}

fn hide_and_remove(path: &Path) -> Result<()> {
    let temporary = temporary(path);
    fs::rename(path, &temporary)?;
    sync(path.parent().context("the folder has no place")?)?;

    fs::remove_dir_all(&temporary)?;
    Ok(())
}

/// Replaces a file, and keeps its owner and mode. A program that reads it meanwhile gets the old or the new contents.
pub(crate) fn replace(path: &Path, text: &str) -> Result<()> {
    let temporary = temporary(path);
    let replaced = write_and_rename(&temporary, path, text);
    if replaced.is_err() {
        let _ = fs::remove_file(&temporary);
    }
    replaced.with_context(|| format!("replace {}", path.display()))
}

fn write_and_rename(temporary: &Path, path: &Path, text: &str) -> Result<()> {
    let folder = path.parent().context("the file has no folder")?;
    remove_temporaries(folder, path)?;
    write_new(temporary, text)?;

    match fs::metadata(path) {
        Ok(old) => {
            // This fails unless the user is root or the owner.
            let _ = chown(temporary, Some(old.uid()), Some(old.gid()));
            fs::set_permissions(temporary, old.permissions())?;
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error.into()),
    }

    fs::rename(temporary, path)?;
    sync(folder)
}

/// Reads a private key.
///
/// # Errors
///
/// The file is missing or damaged, or other users can read it.
pub(crate) fn read_key(path: &Path) -> Result<KeyPair> {
    let shown = path.display();
    let file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            bail!("{shown} is missing: without this key nothing can be signed")
        }
        file => file.with_context(|| format!("open {shown}"))?,
    };

    // The group may read it: Kubernetes gives a pod its secrets in that way.
    if file.metadata()?.permissions().mode() & 0o007 != 0 {
        bail!("other users can read the key {shown}: `chmod 600 {shown}`");
    }

    let mut bytes = Vec::new();
    (&file).read_to_end(&mut bytes).with_context(|| format!("read {shown}"))?;
    let key = mechi_pki::file::private_key(&bytes).map_err(|why| anyhow!("{shown} is damaged or unusable: {why}"))?;
    key.to_pkcs8()
        .and_then(|pkcs8| KeyPair::try_from(pkcs8).ok())
        .with_context(|| format!("{shown} has a kind of key with which Mechi cannot sign certificates"))
}

/// A hidden temporary path in the same folder as `path`.
fn temporary(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.with_file_name(format!(".{name}.{}.new", std::process::id()))
}

/// Removes the temporary copies of `path` that killed processes have left in `folder`, since they may contain a private
/// key.
fn remove_temporaries(folder: &Path, path: &Path) -> Result<()> {
    let prefix = format!(".{}.", path.file_name().unwrap_or_default().to_string_lossy());
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name();
        let process = name.to_str().and_then(|name| name.strip_prefix(&prefix)?.strip_suffix(".new"));
        if process.is_some_and(|process| process.parse::<u32>().is_ok()) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Writes a new file. If it contains a private key, only its owner can read it.
fn write_new(path: &Path, text: &str) -> Result<()> {
    let mode = if text.contains("PRIVATE KEY") { 0o600 } else { 0o644 };

    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    Ok(())
}

fn sync(folder: &Path) -> Result<()> {
    Ok(File::open(folder)?.sync_all()?)
}
