//! Runs the scripts in testscripts/store and testscripts/snapshot: which generations flushes, checkpoints and merges
//! leave, and which files a snapshot consists of.

use crate::member::Member;
use mechi_core::disk::{self, Disk};
use mechi_core::snapshot::{self, manifest::Manifest};
use mechi_core::store::in_memory::MemStore;
use mechi_core::store::reader::Stored;
use mechi_core::types::KeyRange;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::command::Request;
use std::collections::BTreeSet;
use std::error::Error;
use std::fmt::Write as _;

impl goldenscript::Runner for Member {
    type Command = goldenscript::Command;

    fn run(&mut self, command: &Self::Command, _: &goldenscript::Context) -> Result<String, Box<dyn Error>> {
        let mut args = command.consume_args();
        let mut out = String::new();
        match command.name.as_str() {
            // put KEY VALUE
            "put" => {
                let key = args.next_pos().ok_or("want a key")?.to_string();
                self.put(key, args.next_pos().ok_or("want a value")?.into(), 0)?;
            }
            "delete" => {
                let key = args.next_pos().ok_or("want a key")?.to_string().into();
                self.propose(Request::DeleteRange(pb::DeleteRangeRequest { key, ..Default::default() }))?;
            }
            "compact" => self.compact(args.next_pos().ok_or("want a revision")?.parse()?)?,
            "flush" => drop(self.flush(false)?),
            "checkpoint" => drop(self.flush(true)?),
            "sweep" => while !self.sweep() {},
            "merge" => while self.merge(&BTreeSet::new())? {},
            // generations: those of the catalog, and those that only the store has.
            "generations" => out = generations(self),
            // crash: ends the process, and restores the state from the checkpoint.
            "crash" => {
                *self = self.crashed()?;
                out = keys(self)?;
            }
            // replay: applies the rest of the WAL.
            "replay" => {
                self.replay()?;
                out = keys(self)?;
            }
            // snapshot: of a new checkpoint.
            "snapshot" => {
                self.snapshot()?;
                out = manifest(self.snapshots.last().ok_or("it was just made")?);
            }
            "ls" => {
                for name in self.disk.list("snap")? {
                    // The scripts must not depend on compressed sizes or checksums.
                    let short = name.split_once('-').map_or("", |(first, _)| first.trim_start_matches('0'));
                    let suffix = name.rsplit_once('.').map_or("", |(_, suffix)| suffix);
                    writeln!(out, "{suffix} {short}")?;
                }
            }
            // rebuild: the store is gone; the newest intact snapshot fills an empty one.
            "rebuild" => {
                let (found, damaged) = snapshot::newest_verified(&self.disk, "snap")?;
                *self = self.rebuilt(MemStore::default(), &found.ok_or("there is no intact snapshot")?)?;
                out = format!("{} damaged\n{}", damaged.len(), keys(self)?);
            }
            // damage_chunk: of the newest snapshot.
            "damage_chunk" => {
                let chunk = self.snapshots.last().and_then(|manifest| manifest.chunks.last()).ok_or("no chunk")?;
                self.disk.damage(&disk::join("snap", &chunk.name()), 40, b"damage");
            }
            other => return Err(format!("no command {other}").into()),
        }
        args.reject_next()?;
        Ok(out)
    }
}

fn keys(Member { state, catalog, store, .. }: &Member) -> Result<String, Box<dyn Error>> {
    let (mvcc, mut items) = (&state.mvcc, Vec::new());
    let mut out =
        format!("index {} revision {} compacted {}\n", state.applied_index, mvcc.revision(), mvcc.compact_revision());
    mvcc.scan(&KeyRange::all(), mvcc.revision(), &mut |item| {
        items.push(item);
        true
    });
    for item in items {
        let bytes = item.record(&Stored(catalog, store))?.fields().map_or(0, |fields| fields.value.len());
        writeln!(out, "  {} of revision {}, {bytes} bytes", item.key().escape_ascii(), item.mod_revision)?;
    }
    Ok(out)
}

fn generations(Member { catalog, store, .. }: &Member) -> String {
    let line = |(id, _): (u64, u32)| match catalog.generations().find(|generation| generation.id() == id) {
        Some(one) => {
            let open = if catalog.is_open(id) { ", open" } else { "" };
            format!("{id}: {}..={}, {} of {} live{open}\n", one.first(), one.last(), one.live_records(), one.records())
        }
        None => format!("{id}: replaced\n"),
    };
    store.generations().into_iter().map(line).collect()
}

/// One line, and an indented one for each chunk.
fn manifest(Manifest { meta, tally, author, chunks }: &Manifest) -> String {
    let mut out = format!(
        "snapshot at index {} term {} by {author}: revision {} compacted {}, {} records of {} bytes\n",
        meta.applied_index, meta.applied_term, meta.revision, meta.compact_revision, tally.records, tally.bytes
    );
    for chunk in chunks {
        let _ = writeln!(out, "  chunk {}..={}: {} records", chunk.first, chunk.last, chunk.tally.records);
    }
    out
}

#[test]
fn scripts_show_generations_and_snapshots() {
    for folder in ["store", "snapshot"] {
        let files = std::fs::read_dir(format!("{}/testscripts/{folder}", env!("CARGO_MANIFEST_DIR"))).unwrap();
        let ran = files.map(|file| goldenscript::run(&mut Member::new(), file.unwrap().path()).unwrap()).count();
        assert!(ran >= 2, "only {ran} scripts in {folder}");
    }
}
