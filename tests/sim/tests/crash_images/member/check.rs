//! Stops a member at every operation, and checks what each stop may leave on its disk.

use crate::harness::Counts;
use crate::member::{FOUNDERS, Life, Member, Run, Seen};
use mechi_sim::tested_core::apply::state::State;
use mechi_sim::tested_core::apply::{AnswerTo, Outcomes, apply};
use mechi_sim::tested_core::disk;
use mechi_sim::tested_core::disk::crash_images::{self, Numbers};
use mechi_sim::tested_core::disk::sim::{Fate, SimDisk};
use mechi_sim::tested_core::snapshot::{self, chunk::Chunk};
use mechi_sim::tested_core::store::{AllInMemory, catalog::Stored, in_memory::MemStore};
use mechi_sim::tested_core::types::entry::Entry;

/// Images per stop: every subset of the unsynced writes up to this number, otherwise as many samples.
const IMAGES_PER_STOP: u64 = 16;

/// Images with torn writes per stop.
const TORN_PER_STOP: u64 = 4;

/// For one in so many stops, the recovery is stopped at every operation, too.
const RECOVERIES_EACH: u64 = 7;

/// What a reader must see at each index, from 0 on.
pub(crate) struct Expected(Vec<Seen>);

impl Expected {
    /// Applies `entries` to an empty state in memory.
    pub(crate) fn of(entries: &[Entry]) -> Self {
        let (mut state, nobody) = (State::empty(), AnswerTo { member: 0, boot: 0 });
        state.found(FOUNDERS);
        let seen = |state: &State| Seen::of(state, &AllInMemory).expect("everything is in memory");
        let mut all = vec![seen(&state)];
        for entry in entries {
            apply(&mut state, entry, nobody, &AllInMemory, &mut Outcomes::default()).expect("a valid entry");
            all.push(seen(&state));
        }
        Self(all)
    }
}

/// Stops `life` at every operation; checks the next process on the same machine, and the images of a power cut.
pub(crate) fn judge_life(life: &Life, counts: &mut Counts) -> Result<(), String> {
    let mut numbers = Numbers::new(life.seed ^ 0xbeef);
    let (whole, end) = Run::new(life, &SimDisk::new());
    end.map_err(|why| format!("the life ended early on a whole disk: {why}"))?;
    let expected = Expected::of(&whole.entries);
    let operations = whole.disk.operations();
    for stop in 0..=operations {
        let disk = SimDisk::new();
        disk.halt_at(stop);
        let (run, _) = Run::new(life, &disk);
        disk.heal();
        let at = |how: &str, why: String| format!("{how} at operation {stop} ({}): {why}", run.kind);
        judge_killed(&run, &expected, &mut numbers).map_err(|why| at("killed", why))?;
        let (mut result, mut again) = (Ok(()), None);
        crash_images::power_cuts(&disk, &mut numbers, IMAGES_PER_STOP, TORN_PER_STOP, &mut |image| {
            if result.is_ok() && counts.add(run.kind, &image, [run.boot, run.acknowledged, 0]) {
                if stop.is_multiple_of(RECOVERIES_EACH) && again.is_none() {
                    again = Some(image.fork());
                }
                result = judge(&run, &expected, &image, run.store.clone());
            }
        });
        result.map_err(|why| at("power cut", why))?;
        if let Some(image) = again {
            judge_recovery(&run, &expected, &image, counts, &mut numbers).map_err(|why| at("recovery", why))?;
        }
    }
    Ok(())
}

/// The process is killed, and the next one reads the page cache, with the store or without. It trims its WAL as far as it can;
/// then the power is cut. Everything that it read must still be there.
fn judge_killed(run: &Run, expected: &Expected, numbers: &mut Numbers) -> Result<(), String> {
    for store in [run.store.clone(), MemStore::default()] {
        let disk = run.disk.fork();
        let mut member = open(run, expected, &disk, store)?;
        Run::trim_all(&mut member).map_err(|fatal| fatal.to_string())?;
        let index = member.state.applied_index;
        for image in [
            disk.power_cut(|_| Fate::Lost),
            crash_images::torn_power_cut(&disk, numbers),
            disk.power_cut(|_| Fate::Applied),
        ] {
            let found = open(run, expected, &image, MemStore::default())
                .map_err(|why| format!("its successor was killed by a power cut: {why}"))?;
            if found.state.applied_index < index || found.boot <= member.boot {
                return Err(format!(
                    "its successor was at index {index}, and after a power cut {} was left",
                    found.state.applied_index
                ));
            }
        }
    }
    Ok(())
}

/// Stops the recovery from `image` at every operation, cuts the power there, and checks again.
fn judge_recovery(
    run: &Run,
    expected: &Expected,
    image: &SimDisk,
    counts: &mut Counts,
    numbers: &mut Numbers,
) -> Result<(), String> {
    let whole = image.fork();
    open(run, expected, &whole, MemStore::default())?;
    for stop in 0..=whole.operations() {
        let disk = image.fork();
        disk.halt_at(stop);
        // The open must fail here.
        let _ = Member::open(&disk, &mut MemStore::default());
        disk.heal();
        for image in [disk.power_cut(|_| Fate::Lost), crash_images::torn_power_cut(&disk, numbers), disk.fork()] {
            if counts.add("during recovery", &image, [run.boot, run.acknowledged, 0]) {
                judge(run, expected, &image, MemStore::default()).map_err(|why| format!("stopped at {stop}: {why}"))?;
            }
        }
    }
    Ok(())
}

/// Opens an image after a reboot of the machine and checks it, then cuts the power again and checks what is left.
fn judge(run: &Run, expected: &Expected, image: &SimDisk, store: MemStore) -> Result<(), String> {
    let member = open(run, expected, image, store)?;
    let cut = image.power_cut(|_| Fate::Lost);
    let again = open(run, expected, &cut, MemStore::default()).map_err(|why| format!("second cut: {why}"))?;
    if again.boot <= member.boot || again.state.applied_index < member.state.applied_index {
        let (was, is) = (member.state.applied_index, again.state.applied_index);
        return Err(format!("boot {} stood at index {was}, and boot {} at {is}", member.boot, again.boot));
    }
    Ok(())
}

/// Opens a member and compares its whole state with the expected one at its index.
fn open(run: &Run, expected: &Expected, disk: &SimDisk, mut store: MemStore) -> Result<Member, String> {
    let member = Member::open(disk, &mut store).map_err(|fatal| fatal.to_string())?;
    let index = member.state.applied_index;
    if member.boot <= run.boot {
        return Err(format!("boot {} was given again", member.boot));
    }
    if index < run.acknowledged || index > run.appended {
        let (from, to) = (run.acknowledged, run.appended);
        return Err(format!("{from} was acknowledged and {to} appended, index {index} came back"));
    }
    let seen = Seen::of(&member.state, &Stored(&member.catalog, &store)).map_err(|fatal| fatal.to_string())?;
    let wanted = &expected.0[index as usize];
    if seen != *wanted {
        return Err(format!("at index {index} {seen:?} came back instead of {wanted:?}"));
    }
    Ok(member)
}

/// Damages one file of the newest snapshot after the other, except those that the older snapshot shares.
pub(crate) fn judge_damaged_snapshot(life: &Life) -> Result<(), String> {
    let (run, _) = Run::new(life, &SimDisk::new());
    let expected = Expected::of(&run.entries);
    let (manifests, _) = snapshot::list(&run.disk, "snap").map_err(|fatal| fatal.to_string())?;
    let [older, newest] = &manifests[..] else { return Err(format!("{} snapshots", manifests.len())) };
    let own = newest.chunks.iter().filter(|chunk| !older.chunks.contains(chunk)).map(Chunk::name);
    for name in own.chain([newest.name()]) {
        let image = run.disk.fork();
        image.damage(&disk::join("snap", &name), 32, b"damage");
        judge(&run, &expected, &image, MemStore::default()).map_err(|why| format!("{name} damaged: {why}"))?;
    }
    Ok(())
}
