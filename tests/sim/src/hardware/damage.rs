//! Damages stored data: a sector of the WAL no longer holds what was written and synced.
//!
//! The simulator expects a member to notice the damage, so this module picks only sectors whose damage a correct member
//! can tell from an interrupted write. It remembers the original content, which the end of the fault restores.

use super::WAL_DIR;
use crate::tested_core::disk::sim::{Fate, SimDisk};
use crate::tested_core::disk::{SECTOR_BYTES, join};
use crate::tested_core::wal::Position;
use crate::tested_core::wal::inspect::{self, SeenSegment};
use mechi_harness::rng::Rng;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;

/// How many sectors to try before giving up without any damage.
const ATTEMPTS_MAX: usize = 12;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DamageKind {
    /// Some bits are flipped.
    Flip,
    /// The sector has its content from before the last write, or zeros if there was none.
    Stale,
    /// The sector has the content of another one.
    Misdirected,
}

/// A damaged sector.
#[derive(Clone, Debug)]
pub(crate) struct Damage {
    sector: Sector,
    kind: DamageKind,
    original: Vec<u8>,
    damaged: Vec<u8>,
}

impl Damage {
    /// Restores the original content, unless the sector was written since.
    pub(crate) fn undo(&self, disk: &SimDisk) {
        if self.sector.read(disk).as_ref() == Some(&self.damaged) {
            self.sector.overwrite(disk, &self.original);
        }

        // A repair may have replaced the file, but not yet synced the directory. A power cut would then bring the
        // damage back after its fault has ended.
        let durable = disk.power_cut(|_| Fate::Lost);
        if self.sector.read(&durable).as_ref() == Some(&self.damaged) {
            disk.damage_durable(&self.sector.path, self.sector.bytes.start, &self.original);
        }
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Sector { path, bytes } = &self.sector;
        write!(f, "{:?}: {} bytes of {path} at {}", self.kind, bytes.len(), bytes.start)
    }
}

/// A sector of a file. The last one may be short.
#[derive(Clone, Debug)]
struct Sector {
    path: String,
    bytes: Range<usize>,
}

impl Sector {
    fn read(&self, disk: &SimDisk) -> Option<Vec<u8>> {
        let file = disk.files().remove(&self.path)?;
        Some(file.get(self.bytes.clone())?.to_vec())
    }

    fn overwrite(&self, disk: &SimDisk, content: &[u8]) {
        disk.damage(&self.path, self.bytes.start, content);
    }
}

/// Damages a sector, unless there is `existing` damage. Returns `None` if it finds no suitable sector.
pub(crate) fn inflict(
    disk: &SimDisk,
    kind: DamageKind,
    existing: &BTreeMap<u64, Damage>,
    rng: &mut Rng,
) -> Option<Damage> {
    // Damage the WAL in only one place. A second damage could destroy the header which proves that the first sector was
    // durable.
    if !existing.is_empty() {
        return None;
    }
    // Choose from the data that would survive a power cut, since a crash may lose the rest anyway.
    let durable = disk.power_cut(|_| Fate::Lost);

    for _ in 0..ATTEMPTS_MAX {
        let Some(sector) = pick_wal_sector(&durable, rng) else { continue };
        let Some(original) = sector.read(&durable) else { continue };

        let has_unsynced_write = sector.read(disk).as_ref() != Some(&original);
        if has_unsynced_write {
            continue;
        }

        let damaged = damaged_content(&durable, kind, &sector, &original, rng);
        if damaged != original {
            sector.overwrite(disk, &damaged);
            return Some(Damage { sector, kind, original, damaged });
        }
    }
    None
}

/// Picks a sector of a batch that is provably durable, according to a later batch header or the file `vouched`. Damage
/// to any other batch looks like an interrupted write.
fn pick_wal_sector(disk: &SimDisk, rng: &mut Rng) -> Option<Sector> {
    let ids = inspect::segments(disk, WAL_DIR).ok()?;
    let segments: Vec<SeenSegment> = ids.iter().filter_map(|id| inspect::read(disk, WAL_DIR, *id).ok()).collect();
    let batches: Vec<_> = segments.iter().flat_map(|segment| &segment.batches).collect();

    let batch = batches.get(rng.below(batches.len() as u64) as usize)?;
    let sector_count = (batch.end.offset - batch.at.offset) / SECTOR_BYTES as u64;
    let segment = batch.at.segment;
    let offset = batch.at.offset + rng.below(sector_count) * SECTOR_BYTES as u64;
    let start = Position { segment, offset };
    let end = Position { segment, offset: offset + SECTOR_BYTES as u64 };

    // Ignore a header in the chosen sector itself, since the damage will destroy it.
    let durable_by_headers = batches.iter().filter(|other| other.at != start).map(|other| other.durable).max()?;
    let durable_by_file = inspect::vouched_position(disk, WAL_DIR).ok()?;
    if end > durable_by_headers.max(durable_by_file) {
        return None;
    }

    let file = &segments.iter().find(|seen| seen.id == segment)?.file;
    Some(Sector { path: join(WAL_DIR, file), bytes: start.offset as usize..end.offset as usize })
}

fn pick_sector_offset(file_bytes: usize, rng: &mut Rng) -> usize {
    rng.below(file_bytes.div_ceil(SECTOR_BYTES) as u64) as usize * SECTOR_BYTES
}

/// Draws the new content of a sector, which may happen to equal the original.
fn damaged_content(disk: &SimDisk, kind: DamageKind, sector: &Sector, original: &[u8], rng: &mut Rng) -> Vec<u8> {
    let mut content = original.to_vec();
    match kind {
        DamageKind::Flip => {
            for _ in 0..1 + rng.below(3) {
                let position = rng.below(content.len() as u64) as usize;
                content[position] ^= 1 << rng.below(8);
            }
        }
        DamageKind::Stale => {
            let stale = disk.overwritten(&sector.path, sector.bytes.start / SECTOR_BYTES).unwrap_or([0; SECTOR_BYTES]);
            content.copy_from_slice(&stale[..original.len()]);
        }
        DamageKind::Misdirected => {
            let files: Vec<Vec<u8>> = disk.files().into_values().filter(|bytes| !bytes.is_empty()).collect();
            let source = rng.pick(&files);
            let offset = pick_sector_offset(source.len(), rng);
            let misdirected = &source[offset..source.len().min(offset + original.len())];
            content[..misdirected.len()].copy_from_slice(misdirected);
        }
    }
    content
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tested_core::disk::{Disk as _, File as _, ensure_dir};
    use crate::tested_core::outcome::Fatal;
    use crate::tested_core::types::entry::Entry;
    use crate::tested_core::wal::record::Record;
    use crate::tested_core::wal::{Wal, WalOptions};

    /// A log of several segments, as a killed process leaves it.
    fn disk_with_wal() -> SimDisk {
        let disk = SimDisk::new();
        disk.keep_overwritten();
        ensure_dir(&disk, WAL_DIR).unwrap();

        let layout = WalOptions { segment_bytes: 4 << 10, reserve_segments: 1, ..WalOptions::default() };
        let (mut wal, _) = Wal::open(disk.clone(), WAL_DIR, layout, None).unwrap();
        for index in 1..30 {
            let entry = Entry { index, term: 1, data: vec![7; 300].into(), ..Entry::default() };
            wal.append(&[Record::Entry(entry)]).unwrap();
            wal.sync().unwrap();
        }
        disk
    }

    #[test]
    fn damage_in_the_log_is_not_taken_for_a_torn_tail() {
        let layout = WalOptions { segment_bytes: 4 << 10, reserve_segments: 1, ..WalOptions::default() };
        let mut refused = 0;
        let kinds = [DamageKind::Flip, DamageKind::Stale, DamageKind::Misdirected];
        for (seed, kind) in (0..40).flat_map(|seed| kinds.map(|kind| (seed, kind))) {
            let disk = disk_with_wal();
            let whole = disk.files();
            let Some(damage) = inflict(&disk, kind, &BTreeMap::new(), &mut Rng::new(seed)) else { continue };
            assert!(disk.files() != whole, "{damage}");

            match Wal::open(disk.fork(), WAL_DIR, layout, None) {
                // A flipped bit in the padding changes nothing.
                Ok((_, recovered)) => assert_eq!(recovered.last_index, 29, "{damage}"),
                Err(Fatal::Corrupt { .. }) => refused += 1,
                Err(other) => panic!("{damage}: {other}"),
            }
            damage.undo(&disk);
            assert_eq!(disk.files(), whole);
        }
        assert!(refused > 60, "{refused} of 120 were seen");
    }

    /// A cut file: its beginning, followed by zeros or nothing.
    fn lose_end(disk: &SimDisk, path: &str, left: &[u8], whole: usize, has_zeros: bool) {
        if has_zeros {
            return disk.damage(path, left.len(), &vec![0; whole - left.len()]);
        }

        disk.unlink(path).unwrap();
        let file = disk.create(path).unwrap();
        file.write_at(left, 0).unwrap();
        file.sync().unwrap();
        disk.sync_dir(WAL_DIR).unwrap();
    }

    #[test]
    fn a_lost_end_of_the_log_is_noticed() {
        let layout = WalOptions { segment_bytes: 16 << 10, reserve_segments: 1, ..WalOptions::default() };
        let quiet = disk_with_wal();
        let (mut wal, _) = Wal::open(quiet.clone(), WAL_DIR, layout, None).unwrap();
        let entry = |index| Record::Entry(Entry { index, term: 1, data: vec![7; 300].into(), ..Entry::default() });
        for index in 30..50 {
            wal.append(&[entry(index)]).unwrap();
        }
        wal.sync().unwrap();
        wal.mark().unwrap();
        drop(wal);

        let mut refused = 0;
        let mut whole = 0;
        for (path, bytes) in quiet.files().into_iter().filter(|(path, _)| path.ends_with(".wal")) {
            let ends = (0..bytes.len()).step_by(SECTOR_BYTES).flat_map(|left| [(left, false), (left, true)]);
            for (left, has_zeros) in ends {
                let disk = quiet.fork();
                lose_end(&disk, &path, &bytes[..left], bytes.len(), has_zeros);
                match Wal::open(disk, WAL_DIR, layout, None) {
                    // What follows the beginning of the next segment is not part of the log.
                    Ok((_, recovered)) => {
                        assert_eq!(recovered.last_index, 49, "{path} ends at {left}, zeros: {has_zeros}");
                        whole += 1;
                    }
                    Err(Fatal::Corrupt { .. }) => refused += 1,
                    Err(other) => panic!("{path} ends at {left}: {other}"),
                }
            }
        }
        assert!(refused > 100 && whole > 10, "{refused} were refused, {whole} held everything");
    }

    #[test]
    fn repaired_bytes_are_kept() {
        let disk = disk_with_wal();
        let damage = inflict(&disk, DamageKind::Flip, &BTreeMap::new(), &mut Rng::new(1)).unwrap();
        damage.sector.overwrite(&disk, &vec![9; damage.damaged.len()]);
        let now = disk.files();
        damage.undo(&disk);
        assert_eq!(disk.files(), now);

        disk.unlink(&damage.sector.path).unwrap();
        damage.undo(&disk);
    }
}
