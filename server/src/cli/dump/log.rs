//! Prints the WAL, segment by segment, and whether a member could open it.
//!
//! Invalid bytes are damage only if recovery needs them. They are harmless in the torn tail, or in a part that the WAL
//! has abandoned. So the dump first *judges* the WAL: it runs the checks of a starting member, which find these
//! regions. It then uses the result to classify the invalid bytes in each segment.

use super::arguments::Arguments;
use super::disk::{ReadOnly, WAL_FOLDER};
use super::fact::{Field, Out};
use super::line;
use crate::telemetry::logs;
use anyhow::Result;
use mechi_core::command;
use mechi_core::outcome::Fatal;
use mechi_core::types::entry::{Entry, EntryKind};
use mechi_core::types::{Index, Term};
use mechi_core::wal::Position;
use mechi_core::wal::inspect::{self, Judged, SeenBatch, SeenSegment};
use mechi_core::wal::record::Record;
use mechi_proto::mechipb::{Batch, Command};
use prost::Message;
use serde_json::json;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::{Duration, UNIX_EPOCH};

/// Prints the WAL. `snapshot` is the last entry of the newest stored state, and `recorded` the one that the WAL names
/// last.
pub(super) fn dump(
    disk: &ReadOnly,
    arguments: &Arguments,
    snapshot: Option<(Index, Term)>,
    recorded: Option<(Index, Term)>,
    out: &mut Out,
) -> Result<()> {
    let segments = match inspect::segments(disk, WAL_FOLDER) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Ok(out.damage(WAL_FOLDER, None, &error.to_string())?);
        }
        segments => segments.unwrap_or_default(),
    };
    if segments.is_empty() {
        out.head("log", &[("found", "none".into())])?;
        // The file `vouched` records the last durable position. If it names a segment, report that segment as missing.
        let newest = inspect::vouched_position(disk, WAL_FOLDER).ok().filter(|durable| durable.segment > 0);
        let file = newest.map_or(WAL_FOLDER.to_owned(), |durable| path(durable.segment));
        return Ok(out.damage(&file, None, "the log is missing")?);
    }

    // Print the verdict first, because it helps in reading the long listing that follows.
    let judged = print_verdict(disk, snapshot, recorded, out)?;
    if let Err(error) = inspect::check_vouched(disk, WAL_FOLDER) {
        out.damage(&format!("{WAL_FOLDER}/{}", inspect::VOUCHED), None, &error.to_string())?;
    }

    // The segments are read one at a time, since the WAL may be larger than memory.
    let mut walk = Walk { arguments, judged: judged.as_ref(), out, printed_entries: 0, used_bytes: BTreeMap::new() };
    for &id in &segments {
        match inspect::read(disk, WAL_FOLDER, id) {
            Ok(segment) => {
                for hole in segment.holes.ranges() {
                    let what = format!("{} bytes cannot be read", hole.end - hole.start);
                    walk.out.damage(&path(id), Some(hole.start), &what)?;
                }
                walk.check_ends(&segment, &segments)?;
                walk.print_segment(&segment)?;
            }
            Err(error) => walk.out.damage(&path(id), None, &error.to_string())?,
        }
    }
    Ok(())
}

fn path(segment: u64) -> String {
    format!("{WAL_FOLDER}/{}", inspect::name(segment))
}

/// Prints whether a member would start on the WAL. Returns the result of the checks, or `None` if the WAL itself is
/// damaged.
fn print_verdict(
    disk: &ReadOnly,
    snapshot: Option<(Index, Term)>,
    recorded: Option<(Index, Term)>,
    out: &mut Out,
) -> Result<Option<Judged>> {
    let mut error = match judge(disk, snapshot) {
        Ok(judged) => {
            print_whole(&judged, out)?;
            return Ok(Some(judged));
        }
        Err(error) => error,
    };

    // The WAL itself may be whole, and continue a newer checkpoint that is lost.
    if let Some((index, _)) = recorded
        && recorded > snapshot
    {
        match judge(disk, recorded) {
            Ok(judged) => {
                out.head("log", &[("verdict", "whole, but a member would not start without its checkpoint".into())])?;
                out.damage(
                    "store",
                    None,
                    &format!("the log goes on from a checkpoint at entry {index}, which is lost"),
                )?;
                return Ok(Some(judged));
            }
            Err(after_recorded) => error = after_recorded,
        }
    }

    if let Fatal::Corrupt { file, offset, detail, .. } = error {
        out.head("log", &[("verdict", "damaged, a member would not start on it".into())])?;
        out.damage(&format!("{WAL_FOLDER}/{file}"), Some(offset), &detail)?;
    } else {
        out.damage(WAL_FOLDER, None, &error.to_string())?;
    }
    Ok(None)
}

/// Judges the WAL as a start from this snapshot would.
fn judge(disk: &ReadOnly, snapshot: Option<(Index, Term)>) -> Result<Judged, Fatal> {
    let judged = inspect::judge(disk, WAL_FOLDER, snapshot)?;
    inspect::check_begun(disk, WAL_FOLDER)?;
    Ok(judged)
}

/// Prints the verdict for an intact WAL.
fn print_whole(judged: &Judged, out: &mut Out) -> Result<()> {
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
        let text = format!(
            "{WAL_FOLDER}/{} from byte {}, {} batches: nobody was promised it",
            cut.file, cut.offset, cut.batches
        );
        fields.push(("torn tail", text.into()));
    }

    out.head("log", &fields)?;
    Ok(())
}

/// A walk over the segments.
struct Walk<'a> {
    arguments: &'a Arguments,
    /// `None` if the WAL is damaged.
    judged: Option<&'a Judged>,
    out: &'a mut Out,
    /// Entries printed so far.
    printed_entries: u64,
    /// For each segment so far, the offset at which its last batch with an intact header ends.
    used_bytes: BTreeMap<u64, u64>,
}

/// How recovery treats the bytes at a position.
enum Region {
    /// Part of the WAL.
    Log,
    /// In the torn tail, where nothing was acknowledged.
    Tail,
    /// The WAL continues in another segment from an earlier position.
    Abandoned,
}

impl Walk<'_> {
    /// The region that contains a position. If the WAL is too damaged to be judged, every position is [`Region::Log`].
    fn region(&self, at: Position) -> Region {
        let Some(judged) = self.judged else { return Region::Log };
        let Some((_, limit)) = judged.segments.iter().find(|(id, _)| *id == at.segment) else {
            return Region::Abandoned;
        };

        // `limit` is the offset at which the WAL leaves this segment for the next one. The last segment has none.
        match limit {
            Some(limit) if at.offset >= *limit => Region::Abandoned,
            None if at >= judged.vouched => Region::Tail,
            _ => Region::Log,
        }
    }

    /// Reports damage if a segment is truncated, or if its *base* is missing. The base is the position in an earlier
    /// segment from which this one continues. `all` lists the existing segments.
    fn check_ends(&mut self, segment: &SeenSegment, all: &[u64]) -> Result<()> {
        if segment.bytes < segment.allocated_bytes {
            let what = format!("the file was made with {} bytes, and ends here", segment.allocated_bytes);
            self.out.damage(&path(segment.id), Some(segment.bytes), &what)?;
        }
        self.used_bytes.insert(segment.id, used_bytes(segment));

        let Some(base) = segment.base else { return Ok(()) };
        let what = format!("{} goes on from byte {} of this file", segment.file, base.offset);
        match self.used_bytes.get(&base.segment) {
            Some(&used) if used < base.offset => {
                self.out.damage(&path(base.segment), Some(used), &format!("its batches end here, but {what}"))?;
            }
            // Segments are trimmed from the oldest on, so a missing one is damage only if an older one is still there.
            None if !all.contains(&base.segment) && all.first().is_some_and(|oldest| *oldest < base.segment) => {
                self.out.damage(&path(base.segment), None, &format!("the file is missing, and {what}"))?;
            }
            _ => {}
        }
        Ok(())
    }

    fn print_segment(&mut self, segment: &SeenSegment) -> Result<()> {
        let mut fields: Vec<Field> = vec![
            ("file", format!("{WAL_FOLDER}/{}", segment.file).into()),
            ("bytes", json!(segment.bytes)),
            ("batches", json!(segment.batches.len())),
            ("used up to", json!(used_bytes(segment))),
        ];
        if let Some(base) = segment.base {
            fields.push(("takes over at", base.to_string().into()));
        }
        if matches!(self.region(Position { segment: segment.id, offset: 0 }), Region::Abandoned) {
            fields.push(("note", "no part of the log any more".into()));
        }
        self.out.head("segment", &fields)?;

        // Each batch must begin where the previous batch ends, and must record the previous batch's checksum.
        let mut expected_offset = 0;
        let mut last_sum: Option<u32> = None;
        for batch in &segment.batches {
            let (previous_sum, sum) = batch.chain;
            if batch.at.offset != expected_offset {
                let what = format!("no intact batch header up to byte {}", batch.at.offset);
                self.report_invalid(segment, expected_offset, &what)?;
            } else if let Some(wanted) = last_sum
                && wanted != previous_sum
            {
                let what =
                    format!("it follows a batch of sum {previous_sum:08x}, but stands behind one of {wanted:08x}");
                self.report_invalid(segment, batch.at.offset, &what)?;
            }

            self.print_batch(segment, batch)?;
            expected_offset = batch.end.offset;
            last_sum = Some(sum);
        }
        Ok(())
    }

    /// Reports invalid bytes. They count as damage if recovery needs them, and otherwise get only a note.
    fn report_invalid(&mut self, segment: &SeenSegment, offset: u64, what: &str) -> Result<()> {
        let file = format!("{WAL_FOLDER}/{}", segment.file);
        let note = match self.region(Position { segment: segment.id, offset }) {
            Region::Log => return Ok(self.out.damage(&file, Some(offset), what)?),
            Region::Tail => "torn tail",
            Region::Abandoned => "given up",
        };
        self.out.part(note, &[("offset", json!(offset)), ("what", what.into())])?;
        Ok(())
    }

    /// Prints a batch with its records, as far as `--from-index` and `--limit` allow.
    fn print_batch(&mut self, segment: &SeenSegment, batch: &SeenBatch) -> Result<()> {
        let Some(records) = &batch.records else {
            return self.report_invalid(segment, batch.at.offset, "the header is intact, its records are not");
        };

        let from_index = self.arguments.from_index;
        let (last_index, last_term) = batch.last;
        let is_wanted = |record: &&Record| match record {
            Record::Entry(entry) => entry.index >= from_index,
            _ => last_index >= from_index,
        };
        let wanted: Vec<&Record> = records.iter().filter(is_wanted).collect();

        // A batch without records is a mark.
        let is_mark = records.is_empty();
        let is_shown = if is_mark { last_index >= from_index } else { !wanted.is_empty() };
        if !is_shown || self.arguments.is_limit_reached(self.printed_entries) {
            return Ok(());
        }

        let mut fields: Vec<Field> = vec![
            ("offset", json!(batch.at.offset)),
            ("bytes", json!(batch.end.offset - batch.at.offset)),
            ("boot", json!(batch.boot)),
            ("last", format!("{last_index} in term {last_term}").into()),
            ("durable", batch.durable.to_string().into()),
        ];
        match self.region(batch.at) {
            Region::Abandoned => fields.push(("note", "given up".into())),
            Region::Tail => fields.push(("note", "not vouched for".into())),
            Region::Log => {}
        }
        self.out.part(if is_mark { "mark" } else { "batch" }, &fields)?;

        for record in wanted {
            if self.arguments.is_limit_reached(self.printed_entries) {
                break;
            }
            self.print_record(record)?;
        }
        Ok(())
    }

    fn print_record(&mut self, record: &Record) -> Result<()> {
        match record {
            Record::Entry(entry) => {
                self.printed_entries += 1;
                self.print_entry(entry)?;
            }
            Record::HardState(state) => {
                let vote = format!("{:x}", state.vote);
                let fields = [("term", json!(state.term)), ("vote", vote.into()), ("commit", json!(state.commit))];
                self.out.detail("hard state", &fields)?;
            }
            Record::Snapshot { index, term } => {
                self.out.detail("snapshot", &[("index", json!(index)), ("term", json!(term))])?;
            }
            Record::Boot { counter } => self.out.detail("boot", &[("counter", json!(counter))])?,
            Record::Clean { applied } => self.out.detail("closed cleanly", &[("applied", json!(applied))])?,
        }
        Ok(())
    }

    /// Prints an entry, and then its commands.
    fn print_entry(&mut self, entry: &Entry) -> Result<()> {
        let has_commands = entry.kind == EntryKind::Normal && !entry.data.is_empty();
        let kind = match entry.kind {
            EntryKind::Normal if has_commands => "commands",
            EntryKind::Normal => "leader begins",
            EntryKind::ConfChange | EntryKind::ConfChangeV2 => "members change",
        };
        let mut fields: Vec<Field> = vec![
            ("index", json!(entry.index)),
            ("term", json!(entry.term)),
            ("entry", kind.into()),
            ("bytes", json!(entry.data.len())),
        ];

        let mut commands = Vec::new();
        if has_commands {
            match command::decode(&entry.data) {
                Ok(batch) => {
                    fields.extend(batch_fields(&batch));
                    commands = batch.commands;
                }
                Err(error) => fields.push(("unreadable", error.to_string().into())),
            }
        }

        self.out.detail("entry", &fields)?;
        for command in &commands {
            self.print_command(entry.index, command)?;
        }
        Ok(())
    }

    fn print_command(&mut self, index: Index, command: &Command) -> Result<()> {
        let shows_values = self.arguments.shows_values();
        let does = line::command(command, if shows_values { line::bytes } else { line::size });
        let mut fields: Vec<Field> = vec![("index", json!(index)), ("does", does.into())];
        // The readable form is truncated, so add the whole command for programs that compare logs.
        if self.out.is_json() && shows_values {
            fields.push(("message", data_encoding::HEXLOWER.encode(&command.encode_to_vec()).into()));
        }

        self.out.within("command", &fields)?;
        Ok(())
    }
}

/// The fields that say who has proposed a batch of commands, and when.
fn batch_fields(batch: &Batch) -> [Field; 4] {
    let at = UNIX_EPOCH + Duration::from_millis(u64::try_from(batch.wall_ms).unwrap_or_default());
    [
        ("member", format!("{:x}", batch.member).into()),
        ("its boot", json!(batch.boot)),
        ("number", json!(batch.number)),
        ("at", logs::timestamp(at).into()),
    ]
}

/// The offset at which the last batch with an intact header ends.
fn used_bytes(segment: &SeenSegment) -> u64 {
    segment.batches.last().map_or(0, |batch| batch.end.offset)
}
