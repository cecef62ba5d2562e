//! Checks files on this machine: the read permissions of a member's data and keys, and the expiry of certificates.

use super::endpoint::expiry;
use crate::finding::{Check, Finding};
use crate::limits::CHECKED_FILES_MAX;
use mechi_pki::file::{CERTIFICATE, PRIVATE_KEY, blocks};
use std::fs::{self, DirEntry, Metadata};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

const MODE: Check = Check::FileMode;

/// Checks a member's data directory, and the keys in it.
pub(super) fn data_dir(path: &Path) -> Vec<Finding> {
    let target = path.display().to_string();
    let member_dir = path.join("member");
    let is_protected = match (fs::metadata(path), fs::metadata(&member_dir)) {
        // It is enough if either directory is private. Mechi restricts only `member/`, since the data directory itself
        // may be a mounted volume.
        (Ok(outer), Ok(inner)) => is_private(&outer) || is_private(&inner),
        (Err(why), _) => return vec![unreadable(&target, &why)],
        (_, Err(why)) => return vec![unreadable(&member_dir.display().to_string(), &why)],
    };

    let mode = if is_protected {
        Finding::pass(&target, MODE, "only its owner can enter the data directory")
    } else {
        let fix = format!("chmod 700 {}", member_dir.display());
        Finding::fail(&target, MODE, "other users of this machine can enter the data directory", fix)
    };

    let mut findings = vec![mode];
    findings.extend(certificates(path));
    findings
}

/// Checks the folder of `--certs-dir`. A folder with nothing to check fails, since it is probably the wrong one.
pub(super) fn certs_dir(path: &Path) -> Vec<Finding> {
    let mut findings = certificates(path);
    if findings.is_empty() {
        let reason = "it has no certificate or key in a file that ends with .crt, .key or .pem";
        findings.push(Finding::fail(&path.display().to_string(), MODE, reason, "name another --certs-dir"));
    }
    findings
}

/// Checks a key or certificate, or all of them in a folder.
pub(super) fn certificates(path: &Path) -> Vec<Finding> {
    let mut files = Vec::new();
    let listed = list(path, &mut files);

    let mut findings: Vec<Finding> = files.iter().flat_map(|file| check(file)).collect();
    if let Err(why) = listed {
        findings.push(unreadable(&path.display().to_string(), &why));
    }
    if files.len() >= CHECKED_FILES_MAX {
        let reason = format!("it has more than {CHECKED_FILES_MAX} certificates and keys: the others are not checked");
        let fix = "check its folders one by one";
        findings.push(Finding::warn(&path.display().to_string(), MODE, reason, fix));
    }
    findings
}

/// Collects the certificates and keys below `path`.
fn list(path: &Path, files: &mut Vec<PathBuf>) -> io::Result<()> {
    if !fs::metadata(path)?.is_dir() {
        files.push(path.to_owned());
        return Ok(());
    }

    let mut entries = fs::read_dir(path)?.collect::<io::Result<Vec<_>>>()?;
    entries.sort_by_key(DirEntry::path);
    for entry in entries {
        let path = entry.path();
        let is_pem = path.extension().is_some_and(|kind| ["key", "crt", "pem"].iter().any(|known| kind == *known));
        // `file_type` does not follow symbolic links, so links to folders are skipped. They could form a cycle.
        if entry.file_type()?.is_dir() {
            list(&path, files)?;
        } else if is_pem && files.len() < CHECKED_FILES_MAX {
            files.push(path);
        }
    }
    Ok(())
}

/// Checks each key and certificate in a PEM file.
fn check(path: &Path) -> Vec<Finding> {
    let target = path.display().to_string();
    let (metadata, text) = match fs::metadata(path).and_then(|metadata| Ok((metadata, fs::read(path)?))) {
        Ok(read) => read,
        Err(why) => return vec![unreadable(&target, &why)],
    };

    let mut findings = Vec::new();
    for pem in blocks(&text) {
        if pem.label.ends_with(PRIVATE_KEY) {
            findings.push(key_mode(&target, &metadata));
        } else if pem.label == CERTIFICATE {
            findings.push(expiry(&target, Check::Certificate, &pem.der));
        }
    }
    findings
}

fn key_mode(target: &str, metadata: &Metadata) -> Finding {
    if is_private(metadata) {
        return Finding::pass(target, MODE, "only its owner can read the key");
    }

    let fix = format!("chmod 600 {target}, and make a new key if another user may have read it");
    Finding::fail(target, MODE, "other users of this machine can read the key", fix)
}

/// Whether a file's group and others have no permission.
fn is_private(metadata: &Metadata) -> bool {
    metadata.permissions().mode() & 0o077 == 0
}

fn unreadable(target: &str, why: &io::Error) -> Finding {
    Finding::fail(target, MODE, format!("it cannot be checked: {why}"), "run this as the user of the member")
}
