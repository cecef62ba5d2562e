//! Lists the files that Mechi creates in each of its folders, and deletes only those.
//!
//! Operators keep their own files beside a member's, such as backups in `member/snap`. So a clean-up never deletes a
//! folder blindly. It deletes the names that are listed here, and removes the folder only if it is then empty.
//!
//! A file that cannot be deleted only wastes space. So a failure is logged through [`Disk::report_failed_cleanup`]
//! instead of being returned as an error.

use super::{Disk, File, join};
use std::io::{self, ErrorKind};

/// A kind of folder that Mechi writes to; docs/reference/formats.md describes their files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Folder {
    /// A data directory.
    Data,
    /// `member/`, or `member/damaged/`, to which a damaged member's files are moved.
    Member,
    /// The WAL.
    Wal,
    /// Snapshots.
    Snapshots,
    /// A database. Version 0.1.0 stored sled's files directly in this folder, without a subfolder for each generation.
    Database,
    /// A generation of the database, with sled's files and its seal.
    Generation,
    /// sled's large values.
    Blobs,
    /// The working folder in which a starting member examines or salvages its files.
    Scratch,
    /// The working folder of an import.
    Import,
    /// The converted states of a takeover.
    Takeover,
    /// The keys and flags of a member that has joined with a token.
    Join,
}

/// The files of `member/`.
const MEMBER_FILES: [&str; 14] = [
    "identity",
    "founders",
    "advertised",
    "refused",
    "forced",
    "unconfirmed",
    "removed",
    "repairing",
    "backup-mount",
    "ballast",
    "pair",
    "member-tag",
    "unsynced",
    "runs",
];

/// The files of a database, beside its generations.
const DATABASE_FILES: [&str; 4] = ["checkpoint", "checkpoint-copy", "suspect", "diverged"];

/// The files of `join/`.
const JOIN_FILES: [&str; 8] = [
    "flags.json",
    "token.sha256",
    "peer.key",
    "peer.crt",
    "server.key",
    "server.crt",
    "members-ca.crt",
    "clients-ca.crt",
];

impl Folder {
    /// Whether Mechi makes a file or a folder of this name in this kind of folder.
    pub fn owns(self, name: &str) -> bool {
        // A file has one of these suffixes while it is written or fetched.
        let final_name = name.strip_suffix(".tmp").or_else(|| name.strip_suffix(".part")).unwrap_or(name);
        self.subfolder(name).is_some() || self.has_file(final_name)
    }

    /// The kind of the subfolder with this name, if Mechi makes one in this kind of folder.
    pub fn subfolder(self, name: &str) -> Option<Self> {
        match (self, name) {
            (Self::Data, "member" | "discarded") | (Self::Import, "member") | (Self::Member, "damaged") => {
                Some(Self::Member)
            }
            (Self::Data, "unfinished-import") => Some(Self::Import),
            (Self::Data, "unfinished-takeover") => Some(Self::Takeover),
            (Self::Data, "join") => Some(Self::Join),
            (Self::Member, "wal") | (Self::Wal, "damaged") => Some(Self::Wal),
            (Self::Member, "snap" | "fetched") | (Self::Scratch, "snap") => Some(Self::Snapshots),
            (Self::Member, "salvage") => Some(Self::Scratch),
            (Self::Member, "received") => Some(Self::Database),
            (Self::Member, _) if is_database(name) || is_aside(name) => Some(Self::Database),
            (Self::Scratch, "store" | "copy") | (Self::Takeover, "store") => Some(Self::Database),
            (Self::Database, _) if generation(name).is_some() => Some(Self::Generation),
            (Self::Database | Self::Generation, "blobs") => Some(Self::Blobs),
            _ => None,
        }
    }

    fn has_file(self, name: &str) -> bool {
        match self {
            Self::Data | Self::Scratch => false,
            Self::Member => MEMBER_FILES.contains(&name),
            Self::Wal => is_segment(name) || is_spare(name) || ["vouched", "pair", "member-tag"].contains(&name),
            Self::Snapshots => is_manifest(name) || is_chunk(name),
            Self::Database => DATABASE_FILES.contains(&name) || Self::Generation.has_file(name),
            Self::Generation => ["db", "conf", "seal"].contains(&name) || is_page_table(name),
            Self::Blobs => is_decimal(name),
            Self::Import => name == "restored.db",
            Self::Takeover => {
                let is_state_file = is_hex_name(name, &[16], ".state") || is_hex_name(name, &[16], ".records");
                name == "prepared" || is_state_file || Self::Snapshots.has_file(name)
            }
            Self::Join => JOIN_FILES.contains(&name),
        }
    }
}

/// The result of a clean-up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Removal {
    /// Bytes of the files that were deleted.
    pub bytes: u64,
    /// Whether one of Mechi's own names could not be deleted.
    pub has_failed: bool,
}

/// Deletes `name` in `dir`, but only if Mechi creates such a name in this kind of `folder`. A subfolder is cleaned up
/// recursively by the same rule. The removal is not durable yet.
pub fn remove(disk: &impl Disk, folder: Folder, dir: &str, name: &str) -> Removal {
    if !folder.owns(name) {
        return Removal::default();
    }

    // Try to unlink the name even if it should be a subfolder, so that a symbolic link is deleted and never followed.
    let path = join(dir, name);
    let bytes = disk.open(&path).and_then(|file| file.len()).unwrap_or(0);
    match disk.unlink(&path) {
        Ok(()) => Removal { bytes, has_failed: false },
        Err(error) if error.kind() == ErrorKind::NotFound => Removal::default(),
        Err(error) => match folder.subfolder(name) {
            Some(subfolder) => remove_folder(disk, subfolder, &path),
            None => report_failure(disk, &error),
        },
    }
}

/// Deletes Mechi's own names in the folder at `path`, and then the folder if it is empty.
fn remove_folder(disk: &impl Disk, folder: Folder, path: &str) -> Removal {
    let removal = remove_all(disk, folder, path, |_| true);
    match disk.remove_dir(path) {
        Ok(()) => removal,
        // A folder stays if it contains an operator's files. On NFS, it also stays while a deleted file is still open.
        Err(error) if matches!(error.kind(), ErrorKind::DirectoryNotEmpty | ErrorKind::NotFound) => removal,
        Err(error) => Removal { bytes: removal.bytes, ..report_failure(disk, &error) },
    }
}

/// Like [`remove`], for each name in `dir` for which `is_chosen` returns true.
pub fn remove_all(disk: &impl Disk, folder: Folder, dir: &str, is_chosen: impl Fn(&str) -> bool) -> Removal {
    let names = match disk.list(dir) {
        Ok(names) => names,
        Err(error) if error.kind() == ErrorKind::NotFound => return Removal::default(),
        Err(error) => return report_failure(disk, &error),
    };

    let mut total = Removal::default();
    for name in names.iter().filter(|name| is_chosen(name)) {
        let removal = remove(disk, folder, dir, name);
        total.bytes += removal.bytes;
        total.has_failed |= removal.has_failed;
    }
    total
}

fn report_failure(disk: &impl Disk, error: &io::Error) -> Removal {
    disk.report_failed_cleanup(error);
    Removal { bytes: 0, has_failed: true }
}

/// Whether this names a segment of the WAL.
pub fn is_segment(name: &str) -> bool {
    is_hex_name(name, &[16], ".wal")
}

/// Whether this names the file of a future segment.
pub fn is_spare(name: &str) -> bool {
    is_hex_name(name, &[16], ".free")
}

/// Whether this names the manifest of a snapshot.
pub fn is_manifest(name: &str) -> bool {
    is_hex_name(name, &[16, 16], ".snap")
}

/// Whether this names a chunk of a snapshot.
pub fn is_chunk(name: &str) -> bool {
    is_hex_name(name, &[16, 8, 16, 8], ".chunk")
}

/// Whether this names the database folder of any release. Version 0.1.0 put the machine's boot id into the name.
pub fn is_database(name: &str) -> bool {
    name.strip_prefix("store-")
        .is_some_and(|rest| ["v3", "v5"].contains(&rest) || is_hex_name(rest, &[8, 4, 4, 4, 12], ""))
}

/// Whether this names a database that was set aside. 0.4.0 named one that differed from the majority's `evidence-N`.
pub fn is_aside(name: &str) -> bool {
    name.strip_prefix("aside-").or_else(|| name.strip_prefix("evidence-")).is_some_and(is_decimal)
}

/// Parses the name of a generation's folder, and returns the generation's id.
pub fn generation(name: &str) -> Option<u64> {
    name.parse().ok().filter(|id| format!("{id:08}") == name)
}

/// Whether this names sled's page table, finished or not.
fn is_page_table(name: &str) -> bool {
    let finished = name.strip_suffix(".generating").unwrap_or(name);
    let digits = finished.strip_prefix("snap.").unwrap_or_default();
    digits.len() == 16 && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// Whether `name` consists of hexadecimal numbers of these `widths`, with dashes between them, and the `suffix`.
fn is_hex_name(name: &str, widths: &[usize], suffix: &str) -> bool {
    let Some(numbers) = name.strip_suffix(suffix) else { return false };
    let has_only_digits = numbers.bytes().all(|letter| matches!(letter, b'0'..=b'9' | b'a'..=b'f' | b'-'));
    let has_widths = numbers.split('-').map(str::len).eq(widths.iter().copied());
    has_only_digits && has_widths
}

/// Whether `text` is a number as Mechi prints it, without a sign or leading zeros.
fn is_decimal(text: &str) -> bool {
    text.parse::<u64>().is_ok_and(|number| number.to_string() == text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::sim::{Fault, SimDisk};

    fn disk_with(folders: &[&str], files: &[&str]) -> SimDisk {
        let disk = SimDisk::new();
        for path in folders {
            disk.create_dir(path).unwrap();
        }
        for path in files {
            disk.create(path).unwrap().write_at(b"1", 0).unwrap();
        }
        disk
    }

    #[test]
    fn only_own_names_are_deleted_and_a_folder_stays_for_the_others() {
        let folders = ["snap", "snap/backups", "store-v3", "store-v3/00000001", "store-v3/00000002", "store-v3.bak"];
        let own = ["identity.tmp", "snap/000000000000000d-0000000000000001.snap.part", "store-v3/00000001/db"];
        let foreign = ["snap/backups/db", "snap/old.snap", "store-v3.bak/checkpoint", "store-v3/00000002/db.old"];
        let disk = disk_with(&folders, &[&own[..], &foreign].concat());

        assert_eq!(remove_all(&disk, Folder::Member, "", |_| true), Removal { bytes: 3, has_failed: false });
        assert_eq!(Vec::from_iter(disk.files().into_keys()), foreign);
        assert_eq!(disk.list("store-v3").unwrap(), ["00000002"]);
    }

    #[test]
    fn a_file_that_cannot_be_deleted_does_not_stop_the_clean_up() {
        let disk = disk_with(&[], &["0000000000000001.free", "0000000000000002.free"]);
        disk.fail_at(disk.operations(), Fault::Error);

        assert_eq!(remove_all(&disk, Folder::Wal, "", |_| true), Removal { bytes: 1, has_failed: true });
        assert_eq!(disk.list("").unwrap(), ["0000000000000001.free"]);
    }
}
