//! A snapshot as etcd's database, made part by part as a client takes it.

use super::buckets;
use crate::keeper::Keeper;
use crate::limits::EXPORT_PART_BYTES;
use crate::storage::disk::RealDisk;
use crate::storage::pins::Held;
use crate::storage::recovery::SNAP_DIR;
use anyhow::Result;
use mechi_bulk::give_way;
use mechi_core::outcome::Fatal;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::snapshot::read_chunk;
use mechi_core::store::entry::Entry;
use mechi_etcd::database::{Layout, Writer};
use mechi_etcd::schema::{self, Revision};
use mechi_etcd::snapshot::Sum;
use std::sync::Arc;
use tokio::sync::OwnedSemaphorePermit;

/// A snapshot in etcd's form. Its first bytes say how many there are, so all pages are measured before the first is made.
pub struct Export {
    pass: Pass,
    layout: Layout,
    writer: Writer,
    sum: Sum,
    next: Next,
    /// Pins the snapshot's files and holds one export permit.
    _kept: (Held, Arc<OwnedSemaphorePermit>),
}

/// What comes next.
enum Next {
    Metas,
    Pages,
    Sum,
    Nothing,
}

impl Export {
    /// Measures the database.
    pub(super) fn new(
        disk: RealDisk,
        keeper: Arc<Keeper>,
        manifest: Manifest,
        kept: (Held, Arc<OwnedSemaphorePermit>),
    ) -> Result<Self> {
        let (mut pass, mut writer) = (Pass::new(disk, keeper, manifest), Writer::measuring());
        let layout = loop {
            if let Some(layout) = pass.put(&mut writer)? {
                break layout;
            }
        };
        let pass = Pass::new(pass.disk, pass.keeper, pass.manifest);
        Ok(Self { pass, layout, writer: Writer::new(), sum: Sum::default(), next: Next::Metas, _kept: kept })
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
                self.writer.forget();
                if self.pass.put(&mut self.writer)?.is_some() {
                    self.next = Next::Sum;
                }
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
}

/// One pass over a snapshot's records.
struct Pass {
    disk: RealDisk,
    /// Repairs damaged chunks.
    keeper: Arc<Keeper>,
    manifest: Manifest,
    next_chunk: usize,
    /// The rest of the last chunk.
    entries: std::vec::IntoIter<Entry>,
}

impl Pass {
    fn new(disk: RealDisk, keeper: Arc<Keeper>, manifest: Manifest) -> Self {
        Self { disk, keeper, manifest, next_chunk: 0, entries: Vec::new().into_iter() }
    }

    /// Puts the next records into the database. After the last one it puts the other buckets, and returns the layout.
    fn put(&mut self, writer: &mut Writer) -> Result<Option<Layout>, Fatal> {
        let mut bytes = 0;
        while bytes < EXPORT_PART_BYTES {
            give_way();
            if let Some(entry) = self.entries.next() {
                let (main, sub) = (entry.revision.main, entry.revision.sub.into());
                let revision = Revision { main, sub, tombstone: entry.tombstone }.encode();
                writer.put(&revision, entry.record.wire());
                bytes += revision.len() + entry.record.wire().len();
            } else if let Some(chunk) = self.manifest.chunks.get(self.next_chunk) {
                let read = || read_chunk(&self.disk, SNAP_DIR, chunk);
                // A repair writes the same file again, unless a compaction has removed some of its records.
                let repaired = |_| {
                    self.keeper.repair(&chunk.name());
                    read()
                };
                self.entries = read().or_else(repaired)?.into_iter();
                self.next_chunk += 1;
            } else {
                return Ok(Some(self.finish(writer)));
            }
        }
        Ok(None)
    }

    fn finish(&self, writer: &mut Writer) -> Layout {
        writer.end_bucket(schema::KEY);
        for (name, entries) in buckets::of(&self.manifest.meta) {
            entries.iter().for_each(|(key, value)| writer.put(key, value));
            writer.end_bucket(name);
        }
        writer.finish()
    }
}
