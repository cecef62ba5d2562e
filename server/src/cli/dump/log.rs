//! Prints the WAL, segment by segment, and whether a member could open it.

use super::arguments::Arguments;
use super::disk::ReadOnly;
use super::fact::{Field, Out};
use super::line;
use crate::telemetry::logs;
use anyhow::Result;
use mechi_core::command;
use mechi_core::entry::{Entry, EntryKind};
use mechi_core::outcome::Fatal;
use mechi_core::snapshot::manifest;
use mechi_core::types::{Index, Term};
use mechi_core::wal::Position;
use mechi_core::wal::inspect::{self, Judged, SeenBatch, SeenSegment};
use mechi_core::wal::record::Record;
use prost::Message;
use serde_json::json;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::{Duration, UNIX_EPOCH};

/// The WAL's folder below the member's.
pub(super) const FOLDER: &str = "wal";

/// Prints the WAL; `snapshot` is the newest intact one, the base of the WAL, and `recorded` the one that the WAL names last.
pub(super) fn dump(
    disk: &ReadOnly,
    arguments: &Arguments,
    snapshot: Option<(Index, Term)>,
    recorded: Option<(Index, Term)>,
    out: &mut Out,
) -> Result<()> {
    let segments = match inspect::segments(disk, FOLDER) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Ok(out.damage(FOLDER, None, &error.to_string())?);
        }
        segments => segments.unwrap_or_default(),
    };
    if segments.is_empty() {
        out.head("log", &[("found", "none".into())])?;
        let newest = inspect::said(disk, FOLDER).ok().filter(|said| said.segment > 0);
        let file = newest.map_or(FOLDER.to_owned(), |said| path(said.segment));
        return Ok(out.damage(&file, None, "the log is missing")?);
    }
    // The verdict comes first: the rest may be long, and the verdict explains it.
    let judged = judge(disk, snapshot, recorded, out)?;
    if let Err(error) = inspect::check_vouched(disk, FOLDER) {
        out.damage(&format!("{FOLDER}/{}", inspect::VOUCHED), None, &error.to_string())?;
    }
    let mut walk = Walk { arguments, judged: judged.as_ref(), out, entries: 0, used: BTreeMap::new() };
    for &id in &segments {
        // One segment at a time: the WAL may be larger than memory.
        match inspect::read(disk, FOLDER, id) {
            Ok(segment) => {
                for hole in segment.holes.ranges() {
                    let what = format!("{} bytes cannot be read", hole.end - hole.start);
                    walk.out.damage(&path(id), Some(hole.start), &what)?;
                }
                walk.ends(&segment, &segments)?;
                walk.segment(&segment)?;
            }
            Err(error) => walk.out.damage(&path(id), None, &error.to_string())?,
        }
    }
    Ok(())
}

fn path(segment: u64) -> String {
    format!("{FOLDER}/{}", inspect::name(segment))
}

/// Prints whether a member would start on the WAL; returns the WAL unless it is damaged itself.
fn judge(
    disk: &ReadOnly,
    snapshot: Option<(Index, Term)>,
    recorded: Option<(Index, Term)>,
    out: &mut Out,
) -> Result<Option<Judged>> {
    let judge = |snapshot| {
        inspect::judge(disk, FOLDER, snapshot).and_then(|judged| inspect::check_begun(disk, FOLDER).map(|()| judged))
    };
    let error = match (judge(snapshot), recorded.filter(|_| recorded > snapshot)) {
        (Ok(judged), _) => {
            verdict(&judged, out)?;
            return Ok(Some(judged));
        }
        (Err(error), None) => error,
        (Err(_), Some((index, term))) => match judge(recorded) {
            Ok(judged) => {
                out.head("log", &[("verdict", "whole, but a member would not start without its snapshot".into())])?;
                let what = "the log goes on from this snapshot, of which a file is damaged or missing";
                out.damage(&format!("snap/{}", manifest::name(index, term)), None, what)?;
                return Ok(Some(judged));
            }
            Err(error) => error,
        },
    };
    if let Fatal::Corrupt { file, offset, detail, .. } = error {
        out.head("log", &[("verdict", "damaged, a member would not start on it".into())])?;
        out.damage(&format!("{FOLDER}/{file}"), Some(offset), &detail)?;
    } else {
        out.damage(FOLDER, None, &error.to_string())?;
    }
    Ok(None)
}

fn verdict(judged: &Judged, out: &mut Out) -> Result<()> {
    let (first, last) = judged.entries;
    let entries = if last >= first { format!("{first} to {last}") } else { format!("none behind {last}") };
    let mut fields: Vec<Field> = vec![
        ("verdict", "whole".into()),
        ("entries", entries.into()),
        ("term", json!(judged.hard_state.term)),
        ("vote", format!("{:x}", judged.hard_state.vote).into()),
        ("commit", json!(judged.hard_state.commit)),
        ("boots", json!(judged.boot)),
        ("durable up to", judged.vouched.to_string().into()),
        ("closed cleanly at", judged.clean.map_or("never".into(), |index| json!(index))),
    ];
    if let Some(cut) = &judged.cut {
        let text =
            format!("{FOLDER}/{} from byte {}, {} batches: nobody was promised it", cut.file, cut.offset, cut.batches);
        fields.push(("torn tail", text.into()));
    }
    out.head("log", &fields)?;
    Ok(())
}

/// A walk over the segments.
struct Walk<'a> {
    arguments: &'a Arguments,
    judged: Option<&'a Judged>,
    out: &'a mut Out,
    /// Entries printed so far.
    entries: u64,
    /// Where the last intact header of each segment so far says that its batch ends.
    used: BTreeMap<u64, u64>,
}

/// How recovery treats the bytes at a position.
enum Worth {
    /// Part of the WAL.
    Log,
    /// In the torn tail, where nothing was acknowledged.
    Tail,
    /// Abandoned: the WAL continues in another segment from an earlier position.
    GivenUp,
}

impl Walk<'_> {
    fn worth(&self, at: Position) -> Worth {
        let Some(judged) = self.judged else { return Worth::Log };
        match judged.segments.iter().find(|(id, _)| *id == at.segment) {
            None => Worth::GivenUp,
            Some((_, Some(limit))) if at.offset >= *limit => Worth::GivenUp,
            Some((_, Some(_))) => Worth::Log,
            Some((_, None)) if at >= judged.vouched => Worth::Tail,
            Some((_, None)) => Worth::Log,
        }
    }

    /// Reports a segment that is too short, and what the segment that it goes on from lacks. `all` are the segments that exist.
    fn ends(&mut self, segment: &SeenSegment, all: &[u64]) -> Result<()> {
        if segment.bytes < segment.made_bytes {
            let what = format!("the file was made with {} bytes, and ends here", segment.made_bytes);
            self.out.damage(&path(segment.id), Some(segment.bytes), &what)?;
        }
        self.used.insert(segment.id, segment.batches.last().map_or(0, |batch| batch.end.offset));
        let Some(base) = segment.base else { return Ok(()) };
        let what = format!("{} goes on from byte {} of this file", segment.file, base.offset);
        match self.used.get(&base.segment) {
            Some(&used) if used < base.offset => {
                self.out.damage(&path(base.segment), Some(used), &format!("its batches end here, but {what}"))?;
            }
            // Segments are trimmed from the oldest on.
            None if !all.contains(&base.segment) && all.first().is_some_and(|oldest| *oldest < base.segment) => {
                self.out.damage(&path(base.segment), None, &format!("the file is missing, and {what}"))?;
            }
            _ => {}
        }
        Ok(())
    }

    fn segment(&mut self, segment: &SeenSegment) -> Result<()> {
        let mut fields: Vec<Field> = vec![
            ("file", format!("{FOLDER}/{}", segment.file).into()),
            ("bytes", json!(segment.bytes)),
            ("batches", json!(segment.batches.len())),
            ("used up to", json!(segment.batches.last().map_or(0, |batch| batch.end.offset))),
        ];
        fields.extend(segment.base.map(|base| ("takes over at", base.to_string().into())));
        if matches!(self.worth(Position { segment: segment.id, offset: 0 }), Worth::GivenUp) {
            fields.push(("note", "no part of the log any more".into()));
        }
        self.out.head("segment", &fields)?;
        let (mut expected, mut chain) = (0, None);
        for batch in &segment.batches {
            if batch.at.offset != expected {
                let what = format!("no intact batch header up to byte {}", batch.at.offset);
                self.wrong(segment, expected, &what)?;
                chain = None;
            }
            self.batch(segment, batch, chain)?;
            (expected, chain) = (batch.end.offset, Some(batch.chain.1));
        }
        Ok(())
    }

    /// Reports invalid bytes: as damage within the WAL, else as a note.
    fn wrong(&mut self, segment: &SeenSegment, offset: u64, what: &str) -> Result<()> {
        let file = format!("{FOLDER}/{}", segment.file);
        let note = match self.worth(Position { segment: segment.id, offset }) {
            Worth::Log => return Ok(self.out.damage(&file, Some(offset), what)?),
            Worth::Tail => "torn tail",
            Worth::GivenUp => "given up",
        };
        self.out.part(note, &[("offset", json!(offset)), ("what", what.into())])?;
        Ok(())
    }

    fn batch(&mut self, segment: &SeenSegment, batch: &SeenBatch, chain: Option<u32>) -> Result<()> {
        let (previous, _) = batch.chain;
        if let Some(wanted) = chain.filter(|wanted| *wanted != previous) {
            let what = format!("it follows a batch of sum {previous:08x}, but stands behind one of {wanted:08x}");
            self.wrong(segment, batch.at.offset, &what)?;
        }
        let Some(records) = &batch.records else {
            return self.wrong(segment, batch.at.offset, "the header is intact, its records are not");
        };
        let is_wanted = |record: &&Record| match record {
            Record::Entry(entry) => entry.index >= self.arguments.from_index,
            _ => self.arguments.from_index <= batch.last.0,
        };
        let wanted: Vec<&Record> = records.iter().filter(is_wanted).collect();
        let is_done = self.arguments.is_enough(self.entries);
        let is_wanted_mark = records.is_empty() && self.arguments.from_index <= batch.last.0;
        if is_done || (wanted.is_empty() && !is_wanted_mark) {
            return Ok(());
        }
        let kind = if records.is_empty() { "mark" } else { "batch" };
        let mut fields: Vec<Field> = vec![
            ("offset", json!(batch.at.offset)),
            ("bytes", json!(batch.end.offset - batch.at.offset)),
            ("boot", json!(batch.boot)),
            ("last", format!("{} in term {}", batch.last.0, batch.last.1).into()),
            ("durable", batch.durable.to_string().into()),
        ];
        match self.worth(batch.at) {
            Worth::GivenUp => fields.push(("note", "given up".into())),
            Worth::Tail => fields.push(("note", "not vouched for".into())),
            Worth::Log => {}
        }
        self.out.part(kind, &fields)?;
        for record in wanted {
            self.record(record)?;
        }
        Ok(())
    }

    fn record(&mut self, record: &Record) -> Result<()> {
        if self.arguments.is_enough(self.entries) {
            return Ok(());
        }
        match record {
            Record::Entry(entry) => {
                self.entries += 1;
                self.entry(entry)
            }
            Record::HardState(state) => Ok(self.out.detail(
                "hard state",
                &[
                    ("term", json!(state.term)),
                    ("vote", format!("{:x}", state.vote).into()),
                    ("commit", json!(state.commit)),
                ],
            )?),
            Record::Snapshot { index, term } => {
                Ok(self.out.detail("snapshot", &[("index", json!(index)), ("term", json!(term))])?)
            }
            Record::Boot { counter } => Ok(self.out.detail("boot", &[("counter", json!(counter))])?),
            Record::Clean { applied } => Ok(self.out.detail("closed cleanly", &[("applied", json!(applied))])?),
        }
    }

    fn entry(&mut self, entry: &Entry) -> Result<()> {
        let kind = match entry.kind {
            EntryKind::Normal if entry.data.is_empty() => "leader begins",
            EntryKind::Normal => "commands",
            EntryKind::ConfChange | EntryKind::ConfChangeV2 => "members change",
        };
        let mut fields: Vec<Field> = vec![
            ("index", json!(entry.index)),
            ("term", json!(entry.term)),
            ("entry", kind.into()),
            ("bytes", json!(entry.data.len())),
        ];
        if kind != "commands" {
            return Ok(self.out.detail("entry", &fields)?);
        }
        match command::decode(&entry.data) {
            Ok(batch) => {
                fields.push(("member", format!("{:x}", batch.member).into()));
                fields.push(("its boot", json!(batch.boot)));
                fields.push(("number", json!(batch.number)));
                let at = UNIX_EPOCH + Duration::from_millis(u64::try_from(batch.wall_ms).unwrap_or_default());
                fields.push(("at", logs::timestamp(at).into()));
                self.out.detail("entry", &fields)?;
                for command in &batch.commands {
                    let mut fields: Vec<Field> =
                        vec![("index", json!(entry.index)), ("does", line::command(command).into())];
                    // The line is cut where it is long; a program that compares logs needs all of it.
                    if self.out.is_json() {
                        fields.push(("message", line::hex(&command.encode_to_vec()).into()));
                    }
                    self.out.within("command", &fields)?;
                }
                Ok(())
            }
            Err(error) => {
                fields.push(("unreadable", error.to_string().into()));
                Ok(self.out.detail("entry", &fields)?)
            }
        }
    }
}
