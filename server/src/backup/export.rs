//! A state as etcd's snapshot, made part by part as a client or a file takes it.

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

/// A snapshot in etcd's form. Its first bytes say how many there are, so all pages are measured before the first is
/// made.
pub struct Export<E> {
    meta: StateMeta,
    entries: E,
    layout: Layout,
    writer: Writer,
    sum: Sum,
    next: Next,
}

/// What comes next.
enum Next {
    Metas,
    Pages,
    Sum,
    Nothing,
}

impl<E: Iterator<Item = Result<Entry>>> Export<E> {
    /// Measures the database.
    ///
    /// - Shape: `summaries` and `entries` are those of the same records, in revision order.
    pub fn new(meta: StateMeta, summaries: impl Iterator<Item = Result<Summary>>, entries: E) -> Result<Self> {
        let (mut writer, mut zeros) = (Writer::measuring(), Vec::new());
        for summary in summaries {
            give_way();
            let Summary { revision, tombstone, wire_len, .. } = summary?;
            zeros.resize(zeros.len().max(wire_len as usize), 0);
            writer.put(&key(revision, tombstone), &zeros[..wire_len as usize]);
        }
        let layout = finish(&mut writer, &meta);
        Ok(Self { meta, entries, layout, writer: Writer::new(), sum: Sum::default(), next: Next::Metas })
    }

    /// Bytes of the database, without its checksum.
    pub fn bytes(&self) -> u64 {
        self.layout.bytes()
    }

    /// Makes the next part and passes it to `send`: about [`EXPORT_PART_BYTES`], and after the last one the
    /// checksum. Returns `None` once there is nothing left.
    pub fn next<T>(&mut self, send: impl FnOnce(&[u8]) -> T) -> Result<Option<T>> {
        match self.next {
            Next::Metas => {
                self.next = Next::Pages;
                let metas = self.layout.metas();
                self.sum.add(&metas);
                Ok(Some(send(&metas)))
            }
            Next::Pages => {
                self.make_pages()?;
                self.sum.add(self.writer.pages());
                Ok(Some(send(self.writer.pages())))
            }
            Next::Sum => {
                self.next = Next::Nothing;
                Ok(Some(send(std::mem::take(&mut self.sum).finish().as_ref())))
            }
            Next::Nothing => Ok(None),
        }
    }

    /// Writes the snapshot to a file that only its owner can read. The file gets its name once it is durable and was
    /// read back. `progress` gets the bytes that are written, and those of the whole database.
    pub fn save(mut self, path: &Path, mut progress: impl FnMut(u64, u64)) -> Result<()> {
        let mut part = path.as_os_str().to_owned();
        part.push(".part");
        let part = Path::new(&part);
        // An old file would keep its permissions.
        let _ = fs::remove_file(part);
        let created = OpenOptions::new().write(true).create_new(true).mode(0o600).open(part);
        let mut file = created.with_context(|| format!("create {}", part.display()))?;
        let mut write = || -> Result<()> {
            let mut written = 0;
            while let Some(bytes) = self.next(|bytes| file.write_all(bytes).map(|()| bytes.len() as u64))? {
                written += bytes?;
                progress(written.min(self.bytes()), self.bytes());
            }
            file.sync_all()?;
            ensure!(Check::new(part)?.finish()?.1, "it was read back without its checksum");
            fs::rename(part, path)?;
            let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
            Ok(File::open(folder.unwrap_or(Path::new(".")))?.sync_all()?)
        };
        // Only the first error is reported.
        write().inspect_err(|_| drop(fs::remove_file(part))).with_context(|| format!("write {}", path.display()))
    }

    /// Puts the next records into the database, and after the last one the other buckets.
    fn make_pages(&mut self) -> Result<()> {
        self.writer.forget();
        let mut bytes = 0;
        while bytes < EXPORT_PART_BYTES {
            give_way();
            let Some(entry) = self.entries.next().transpose()? else {
                let layout = finish(&mut self.writer, &self.meta);
                ensure!(layout.metas() == self.layout.metas(), "the records are not those that were measured");
                self.next = Next::Sum;
                break;
            };
            let key = key(entry.revision, entry.tombstone);
            self.writer.put(&key, entry.record.wire());
            bytes += key.len() + entry.record.wire().len();
        }
        Ok(())
    }
}

fn key(revision: mechi_core::types::Revision, tombstone: bool) -> Vec<u8> {
    schema::Revision { main: revision.main, sub: revision.sub.into(), tombstone }.encode()
}

fn finish(writer: &mut Writer, meta: &StateMeta) -> Layout {
    writer.end_bucket(schema::KEY);
    for (name, entries) in buckets::of(meta) {
        entries.iter().for_each(|(key, value)| writer.put(key, value));
        writer.end_bucket(name);
    }
    writer.finish()
}
