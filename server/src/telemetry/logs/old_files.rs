//! Manages the log files that have been rotated out: their names, their retention and their compression.

use crate::config::LogRotation;
use anyhow::{Context as _, Result};
use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// The format of the timestamp in an old file's name.
const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";

const COMPRESSED_SUFFIX: &str = ".gz";

/// Names and keeps the old files of one log file: `NAME-TIME.EXT`, compressed `NAME-TIME.EXT.gz`.
pub(super) struct OldFiles {
    folder: PathBuf,
    /// The part of their names before the time: `NAME-`.
    prefix: String,
    /// The part after the time: `.EXT`, or nothing.
    suffix: String,
    zone: TimeZone,
    rotation: LogRotation,
}

impl OldFiles {
    pub(super) fn new(log: &Path, rotation: LogRotation) -> Self {
        let stem = log.file_stem().unwrap_or_default().to_string_lossy();
        let folder = log.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
        Self {
            folder: folder.to_owned(),
            prefix: format!("{stem}-"),
            suffix: log.extension().map(|extension| format!(".{}", extension.to_string_lossy())).unwrap_or_default(),
            zone: if rotation.local_time { TimeZone::system() } else { TimeZone::UTC },
            rotation,
        }
    }

    /// The name for a file that is rotated out now. If that name exists, the timestamp is advanced by a millisecond at
    /// a time until the name is free.
    pub(super) fn next_name(&self) -> PathBuf {
        let mut now = Timestamp::now();
        loop {
            let time = now.to_zoned_datetime(self.zone.clone()).strftime(TIME_FORMAT).to_string();
            let path = self.folder.join(format!("{}{time}{}", self.prefix, self.suffix));
            if !path.exists() {
                return path;
            }
            now += SignedDuration::from_millis(1);
        }
    }

    /// Deletes the files that exceed the limits on age or number, and compresses the others if compression is enabled.
    ///
    /// # Errors
    ///
    /// The first failure. The other files are still handled.
    pub(super) fn tidy(&self) -> Result<()> {
        let oldest_kept = self.oldest_kept();
        let kept_max = if self.rotation.max_backups == 0 { u64::MAX } else { self.rotation.max_backups };

        let mut result = Ok(());
        for (newer_count, (time, files)) in (0..).zip(self.list()?.into_iter().rev()) {
            let rotated_at = time.to_zoned_datetime(self.zone.clone()).map(|time| time.timestamp());
            let is_too_old = oldest_kept.is_some_and(|oldest| rotated_at.is_ok_and(|rotated_at| rotated_at < oldest));
            let is_kept = newer_count < kept_max && !is_too_old;

            for file in files {
                let tidied = self.tidy_file(&file, is_kept);
                result = result.and(tidied);
            }
        }
        result
    }

    /// The time before which old files are deleted; `None` if they are kept at any age.
    fn oldest_kept(&self) -> Option<Timestamp> {
        if self.rotation.max_age == 0 {
            return None;
        }

        // If the age is so large that the subtraction overflows, the result is `None`, and no file is too old.
        let days = i64::try_from(self.rotation.max_age).unwrap_or(i64::MAX);
        let age = SignedDuration::from_secs(days.saturating_mul(24 * 60 * 60));
        Timestamp::now().checked_sub(age).ok()
    }

    fn tidy_file(&self, file: &Path, is_kept: bool) -> Result<()> {
        if !is_kept {
            return fs::remove_file(file).with_context(|| format!("remove {}", file.display()));
        }
        if self.rotation.compress && !file.to_string_lossy().ends_with(COMPRESSED_SUFFIX) {
            return compress(file).with_context(|| format!("compress {}", file.display()));
        }
        Ok(())
    }

    /// The old files by the time in their names. After an interrupted compression, the plain and the compressed file
    /// have the same time.
    fn list(&self) -> Result<BTreeMap<DateTime, Vec<PathBuf>>> {
        let mut found = BTreeMap::<_, Vec<_>>::new();
        let entries = fs::read_dir(&self.folder).with_context(|| format!("list {}", self.folder.display()))?;
        for entry in entries {
            let entry = entry?;
            // A file whose name is not UTF-8 cannot belong to this log.
            if let Some(time) = entry.file_name().to_str().and_then(|name| self.time(name)) {
                found.entry(time).or_default().push(entry.path());
            }
        }
        Ok(found)
    }

    /// The time in an old file's name; `None` for any other file.
    fn time(&self, name: &str) -> Option<DateTime> {
        let name = name.strip_suffix(COMPRESSED_SUFFIX).unwrap_or(name);
        let time = name.strip_prefix(&self.prefix)?.strip_suffix(&self.suffix)?;
        DateTime::strptime(TIME_FORMAT, time).ok()
    }
}

/// Replaces a file with a compressed copy. If this is interrupted, the original still exists, and is compressed again
/// later.
fn compress(path: &Path) -> io::Result<()> {
    let mut compressed = path.as_os_str().to_owned();
    compressed.push(COMPRESSED_SUFFIX);

    match write_compressed(path, Path::new(&compressed)) {
        Ok(()) => fs::remove_file(path),
        Err(error) => {
            // The partial file takes space on a disk that may be full; the next attempt replaces it in any case.
            let _ = fs::remove_file(&compressed);
            Err(error)
        }
    }
}

/// Writes a compressed copy of `source` with the same permissions, and syncs it.
fn write_compressed(source: &Path, target: &Path) -> io::Result<()> {
    let mut file = File::open(source)?;
    let mut encoder = GzEncoder::new(File::create(target)?, Compression::default());
    encoder.get_ref().set_permissions(file.metadata()?.permissions())?;

    io::copy(&mut file, &mut encoder)?;
    encoder.finish()?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    fn names(dir: &Path) -> Vec<String> {
        let mut names: Vec<_> =
            fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    /// Files that became full so many days ago.
    fn old(files: &OldFiles, ages: &[i64]) -> Vec<String> {
        let name = |age: &i64| {
            let time = Timestamp::now() - SignedDuration::from_hours(age * 24);
            let time = time.to_zoned_datetime(files.zone.clone()).strftime(TIME_FORMAT).to_string();
            let name = format!("{}{time}{}", files.prefix, files.suffix);
            fs::write(files.folder.join(&name), "old").unwrap();
            name
        };
        ages.iter().map(name).collect()
    }

    #[test]
    fn files_that_are_too_old_or_too_many_are_deleted_and_no_others() {
        for (log, local_time) in [("m.log", false), ("m", true)] {
            let dir = tempfile::tempdir().unwrap();
            let rotation = LogRotation { max_age: 10, max_backups: 3, local_time, ..LogRotation::default() };
            let files = OldFiles::new(&dir.path().join(log), rotation);
            let others = ["m-1.log", "m-x", "m2-2026-01-01T00-00-00.000.log", "m.log"];
            others.iter().for_each(|name| fs::write(dir.path().join(name), "").unwrap());
            let olds = old(&files, &[11, 9, 3]);
            files.tidy().unwrap();
            let left = |olds: &[String]| {
                let mut left: Vec<_> = others.iter().map(ToString::to_string).chain(olds.iter().cloned()).collect();
                left.sort();
                left
            };
            assert_eq!(names(dir.path()), left(&olds[1..]), "by age");
            let more = old(&files, &[2, 1]);
            files.tidy().unwrap();
            assert_eq!(names(dir.path()), left(&[&olds[2..], &more].concat()), "by number");
        }
    }

    #[test]
    fn files_are_compressed_and_one_whose_compression_was_cut_off_is_compressed_anew() {
        let dir = tempfile::tempdir().unwrap();
        let files = OldFiles::new(&dir.path().join("m.log"), LogRotation { compress: true, ..LogRotation::default() });
        let name = old(&files, &[1]).remove(0);
        let compressed = dir.path().join(format!("{name}.gz"));
        fs::write(&compressed, "half").unwrap();
        files.tidy().unwrap();
        assert_eq!(names(dir.path()), [format!("{name}.gz")]);
        let mut text = String::new();
        flate2::read::GzDecoder::new(File::open(&compressed).unwrap()).read_to_string(&mut text).unwrap();
        assert_eq!(text, "old");
        files.tidy().unwrap();
        assert_eq!(names(dir.path()), [format!("{name}.gz")], "it stays as it is");
    }

    #[test]
    fn two_files_that_are_full_at_once_get_two_names() {
        let dir = tempfile::tempdir().unwrap();
        let files = OldFiles::new(&dir.path().join("m.log"), LogRotation::default());
        for _ in 0..20 {
            fs::write(files.next_name(), "").unwrap();
        }
        assert_eq!((names(dir.path()).len(), files.list().unwrap().len()), (20, 20));
    }
}
