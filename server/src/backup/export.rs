//! A snapshot as etcd's database, made part by part as a client takes it.

use super::buckets;
use crate::peer::pins::Held;
use crate::storage::disk::RealDisk;
use crate::storage::recovery::SNAP_DIR;
use anyhow::Result;
use mechi_bulk::give_way;
use mechi_core::outcome::Fatal;
use mechi_core::snapshot::manifest::Manifest;
use mechi_core::snapshot::read_chunk;
use mechi_etcd::database::{Layout, Writer};
use mechi_etcd::schema::{self, Revision};
use mechi_etcd::snapshot::Sum;
use tokio::sync::OwnedSemaphorePermit;

/// A snapshot in etcd's form. Its first bytes say how many there are, so all pages are measured before the first is made.
pub struct Export {
    disk: RealDisk,
    manifest: Manifest,
    layout: Layout,
    writer: Writer,
    sum: Sum,
    next: Next,
    /// Pins the snapshot's files and holds one export permit.
    _kept: (Held, OwnedSemaphorePermit),
}

/// What comes next.
enum Next {
    Metas,
    /// The keys of the chunk with this number; the last part holds all other buckets.
    Part(usize),
    Sum,
    Nothing,
}

impl Export {
    /// Measures the database.
    pub(super) fn new(disk: RealDisk, manifest: Manifest, kept: (Held, OwnedSemaphorePermit)) -> Result<Self> {
        let mut writer = Writer::measuring();
        let mut part = 0;
        let layout = loop {
            if let Some(layout) = put(&disk, &manifest, part, &mut writer)? {
                break layout;
            }
            part += 1;
        };
        let (writer, sum) = (Writer::new(), Sum::default());
        Ok(Self { disk, manifest, layout, writer, sum, next: Next::Metas, _kept: kept })
    }

    /// Bytes of the database, without its checksum.
    pub fn bytes(&self) -> u64 {
        self.layout.bytes()
    }

    /// Makes the next part and passes it to `send`: about as much as a chunk of the snapshot, and after the last one the
    /// checksum. Returns `None` once there is nothing left.
    pub fn next<T>(&mut self, send: impl FnOnce(&[u8]) -> T) -> Result<Option<T>> {
        match self.next {
            Next::Metas => {
                self.next = Next::Part(0);
                let metas = self.layout.metas();
                self.sum.add(&metas);
                Ok(Some(send(&metas)))
            }
            Next::Part(part) => {
                self.writer.forget();
                let end = put(&self.disk, &self.manifest, part, &mut self.writer)?;
                self.next = if end.is_some() { Next::Sum } else { Next::Part(part + 1) };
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

/// Puts a part of the snapshot into the database; returns the layout after the last one.
fn put(disk: &RealDisk, manifest: &Manifest, part: usize, writer: &mut Writer) -> Result<Option<Layout>, Fatal> {
    if let Some(chunk) = manifest.chunks.get(part) {
        for entry in read_chunk(disk, SNAP_DIR, chunk)? {
            give_way();
            let (main, sub) = (entry.revision.main, entry.revision.sub.into());
            let revision = Revision { main, sub, tombstone: entry.tombstone };
            writer.put(&revision.encode(), entry.record.wire());
        }
        return Ok(None);
    }
    writer.end_bucket(schema::KEY);
    for (name, entries) in buckets::of(&manifest.meta) {
        entries.iter().for_each(|(key, value)| writer.put(key, value));
        writer.end_bucket(name);
    }
    Ok(Some(writer.finish()))
}
