//! Streams a state as a snapshot in etcd's format, part by part, to a client or a file.
//!
//! A snapshot is a bbolt database, and then its checksum. The database begins with its meta pages, which say how large
//! it is, and it may not fit into memory. So an export makes two passes. The first only measures the pages, from the
//! lengths of the records. The second makes them from the records themselves, and must arrive at the same layout.

use super::buckets;
use crate::limits::EXPORT_PART_BYTES;
use anyhow::{Context, Result, ensure};
use mechi_bulk::give_way;
use mechi_core::store::entry::{Entry, Summary};
use mechi_etcd::database::{Layout, Writer};
use mechi_etcd::schema;
use mechi_etcd::snapshot::{Check, Sum};
use mechi_proto::mechipb::StateMeta;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// A snapshot in etcd's form, which is made from the records that `E` yields.
pub struct Export<E> {
    meta: StateMeta,
    entries: E,
    layout: Layout,
    writer: Writer,
    sum: Sum,
    next_part: Part,
}

/// The parts of a snapshot, in their order.
enum Part {
    Metas,
    Pages,
    Sum,
    Nothing,
}

impl<E: Iterator<Item = Result<Entry>>> Export<E> {
    /// Measures the database.
    ///
    /// `summaries` and `entries` must be those of the same records, in revision order.
    pub fn new(meta: StateMeta, summaries: impl Iterator<Item = Result<Summary>>, entries: E) -> Result<Self> {
        let mut writer = Writer::measuring();
        let mut zeros = Vec::new();
        for summary in summaries {
            give_way();
            let Summary { revision, tombstone, wire_len, .. } = summary?;

            // Only the length of a value matters here.
            zeros.resize(zeros.len().max(wire_len as usize), 0);
            writer.put(&key(revision, tombstone), &zeros[..wire_len as usize]);
        }

        let layout = finish_database(&mut writer, &meta);
        Ok(Self { meta, entries, layout, writer: Writer::new(), sum: Sum::default(), next_part: Part::Metas })
    }

    /// Bytes of the database, without its checksum.
    pub fn bytes(&self) -> u64 {
        self.layout.bytes()
    }

    /// Makes the next part, of about [`EXPORT_PART_BYTES`], and passes it to `send`. The last part is the checksum.
    /// Returns `None` once there is nothing left.
    pub fn next<T>(&mut self, send: impl FnOnce(&[u8]) -> T) -> Result<Option<T>> {
        match self.next_part {
            Part::Metas => {
                self.next_part = Part::Pages;
                let metas = self.layout.metas();
                self.sum.add(&metas);
                Ok(Some(send(&metas)))
            }
            Part::Pages => {
                self.make_pages()?;
                self.sum.add(self.writer.pages());
                Ok(Some(send(self.writer.pages())))
            }
            Part::Sum => {
                self.next_part = Part::Nothing;
                Ok(Some(send(std::mem::take(&mut self.sum).finish().as_ref())))
            }
            Part::Nothing => Ok(None),
        }
    }

    /// Writes the snapshot to a file that only its owner can read. The file gets its final name once it has been synced
    /// and verified. `progress` is called with the bytes written so far, and the total.
    pub fn save(mut self, path: &Path, progress: impl FnMut(u64, u64)) -> Result<()> {
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(".part");
        let temporary = Path::new(&temporary);

        // Remove any leftover file rather than reuse it, because the mode below applies only to a new file.
        let _ = fs::remove_file(temporary);
        let created = OpenOptions::new().write(true).create_new(true).mode(0o600).open(temporary);
        let mut file = created.with_context(|| format!("create {}", temporary.display()))?;

        let saved = self.write_to(&mut file, progress).and_then(|()| check_and_rename(temporary, path));
        if saved.is_err() {
            // Only the first error is reported.
            let _ = fs::remove_file(temporary);
        }
        saved.with_context(|| format!("write {}", path.display()))
    }

    /// Writes all parts to a file, and syncs it.
    fn write_to(&mut self, file: &mut File, mut progress: impl FnMut(u64, u64)) -> Result<()> {
        let mut written_bytes: u64 = 0;
        while let Some(written) = self.next(|part| file.write_all(part).map(|()| part.len() as u64))? {
            written_bytes += written?;
            progress(written_bytes.min(self.bytes()), self.bytes());
        }

        file.sync_all()?;
        Ok(())
    }

    /// Writes the next records to the database. After the last record, it writes the other buckets.
    fn make_pages(&mut self) -> Result<()> {
        self.writer.forget();

        let mut bytes = 0;
        while bytes < EXPORT_PART_BYTES {
            give_way();
            let Some(entry) = self.entries.next().transpose()? else {
                let layout = finish_database(&mut self.writer, &self.meta);
                ensure!(layout.metas() == self.layout.metas(), "the records are not those that were measured");
                self.next_part = Part::Sum;
                break;
            };

            let key = key(entry.revision, entry.tombstone);
            self.writer.put(&key, entry.record.wire());
            bytes += key.len() + entry.record.wire().len();
        }
        Ok(())
    }
}

/// Reads a snapshot file back, and then durably gives it its name.
fn check_and_rename(temporary: &Path, path: &Path) -> Result<()> {
    let (_, has_sum) = Check::new(temporary)?.finish()?;
    ensure!(has_sum, "it was read back without its checksum");

    fs::rename(temporary, path)?;
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    File::open(folder.unwrap_or(Path::new(".")))?.sync_all()?;
    Ok(())
}

/// The key of a record in etcd's bucket of keys.
fn key(revision: mechi_core::types::Revision, tombstone: bool) -> Vec<u8> {
    schema::Revision { main: revision.main, sub: revision.sub.into(), tombstone }.encode()
}

/// Ends the bucket of keys, and writes all others.
fn finish_database(writer: &mut Writer, meta: &StateMeta) -> Layout {
    writer.end_bucket(schema::KEY);
    for bucket in buckets::encode(meta) {
        for (key, value) in &bucket.entries {
            writer.put(key, value);
        }
        writer.end_bucket(bucket.name);
    }
    writer.finish()
}
