//! Migrates the data of the first format to this version's keys. Objects keep their uids.
//!
//! In reading order: `old` (the first format), `moves` (the transaction for each object), and here the steps:
//!
//! 1. Take the elections of both formats and mark the store as migrating. From then on no replica of any version acts.
//! 2. Move the objects, each in one transaction that writes the new key and deletes the old one.
//! 3. Write the new format key, and release this format's elections.
//!
//! Each step starts from what the store holds, so the next migration finishes an interrupted one. Objects of other
//! programs under the old root, mostly Kubernetes', are never written.

pub(crate) mod first_format;
mod moves;

use crate::format::{self, COMPONENTS, Refusal};
use crate::keys::{FORMAT, brake, election};
use crate::kv::{Error, Guard, Kv, Outcome, Pages, Revision, Txn, get};
use crate::limits::{MIGRATE_BATCH_MAX, MIGRATE_ROUNDS_MAX, TRIES_MAX};
use moves::{Move, plan, present};
use std::collections::BTreeMap;

/// What to do with the objects of the first format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Move them.
    Move,
    /// Only print what would be moved.
    DryRun,
    /// Leave them where they are, and start without objects.
    StartEmpty,
}

/// The result of a migration, or of a dry run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Moved objects.
    pub moved: usize,
    /// Objects of other programs.
    pub foreign: usize,
    /// Keys that were left as they are, with the reason.
    pub left: BTreeMap<String, String>,
}

/// Migrates a store's data. `tell` receives a line for each object.
///
/// - Errors: [`Refusal::Newer`]; [`Refusal::Leads`] while a replica leads; errors of the store. The next migration
///   continues.
pub async fn run<K: Kv>(kv: &K, mode: Mode, tell: &mut impl FnMut(String)) -> Result<Report, Refusal> {
    if let Some(item) = get(kv, FORMAT).await? {
        format::read(&item.value)?;
    }
    if mode == Mode::DryRun {
        return dry_run(kv, tell).await;
    }
    let token = take_over(kv).await?;
    let mut migration = Migration { kv, token, report: Report::default() };
    if mode == Mode::Move {
        migration.move_all(tell).await?;
        migration.move_brakes().await?;
    }
    migration.finish().await?;
    Ok(migration.report)
}

async fn dry_run<K: Kv>(kv: &K, tell: &mut impl FnMut(String)) -> Result<Report, Refusal> {
    let old = first_format::read(kv).await?;
    let mut report = Report { moved: 0, foreign: old.foreign, left: old.unreadable.iter().cloned().collect() };
    let moves = plan(old, present(kv).await?, &mut report.left);
    report.moved = moves.len();
    moves.iter().for_each(|Move { from, to, uid, .. }| tell(format!("would move {from} to {to}, uid {uid}")));
    Ok(report)
}

/// Takes the elections of both formats, and marks the store as migrating. Returns the fencing token for the migration's
/// writes.
async fn take_over<K: Kv>(kv: &K) -> Result<Revision, Refusal> {
    for _ in 0..TRIES_MAX {
        let txn = format::hold_old_elections(kv, Txn::new()).await?;
        let txn = format::hold_elections(kv, txn).await?;
        let marked = get(kv, FORMAT).await?;
        let seen = Guard::Seen { key: FORMAT.into(), modified: marked.map_or(0, |item| item.modified) };
        match kv.txn(&txn.guard(seen).put(FORMAT, format::current(true))).await {
            Ok(Outcome::Committed(_)) => {
                if let Some(held) = get(kv, &election(COMPONENTS[0])).await? {
                    return Ok(held.created);
                }
            }
            Ok(Outcome::Refused { .. }) | Err(Error::Unknown(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(Error::Unavailable("the elections change each time they are looked at".to_owned()).into())
}

struct Migration<'a, K> {
    kv: &'a K,
    token: Revision,
    report: Report,
}

impl<K: Kv> Migration<'_, K> {
    /// Moves objects until none are left: agents and clients of older versions may still write.
    async fn move_all(&mut self, tell: &mut impl FnMut(String)) -> Result<(), Refusal> {
        for _ in 0..MIGRATE_ROUNDS_MAX {
            let old = match first_format::read(self.kv).await {
                Err(Error::Compacted(_)) => continue,
                old => old?,
            };
            let (foreign, unreadable) = (old.foreign, old.unreadable.clone());
            let mut moves = plan(old, present(self.kv).await?, &mut self.report.left);
            moves.retain(|one| !self.report.left.contains_key(&one.from));
            if moves.is_empty() {
                self.report.foreign = foreign;
                self.report.left.extend(unreadable);
                return Ok(());
            }
            self.write(&moves, tell).await?;
        }
        Err(Error::Unavailable("objects of the older version change faster than they are moved".to_owned()).into())
    }

    /// Moves objects in batches. A refused batch is halved, down to the object that caused it.
    async fn write(&mut self, moves: &[Move], tell: &mut impl FnMut(String)) -> Result<(), Refusal> {
        let mut parts: Vec<&[Move]> = moves.chunks(MIGRATE_BATCH_MAX).rev().collect();
        while let Some(part) = parts.pop() {
            let fence = Txn::new().fenced(COMPONENTS[0], self.token);
            let txn = part.iter().fold(fence, |txn, one| txn.and(one.txn.clone()));
            let answer = if txn.fits() || part.len() == 1 {
                self.kv.txn(&txn).await
            } else {
                Err(Error::Refused("the batch is too large".to_owned()))
            };
            match answer {
                Ok(Outcome::Committed(_)) => {
                    self.report.moved += part.len();
                    part.iter().for_each(|one| tell(format!("moved {} to {}, uid {}", one.from, one.to, one.uid)));
                }
                // The fence is the first guard.
                Ok(Outcome::Refused { seen, .. }) if seen.first().is_some_and(|seen| !txn.guards()[0].holds(seen)) => {
                    return Err(Error::Unavailable("another migration has finished meanwhile".to_owned()).into());
                }
                Ok(Outcome::Refused { .. }) | Err(Error::Refused(_)) if part.len() > 1 => {
                    let (first, second) = part.split_at(part.len() / 2);
                    parts.extend([second, first]);
                }
                Err(Error::Refused(why)) => drop(self.report.left.insert(part[0].from.clone(), why)),
                // The object changed, the response was lost, or a heartbeat's lease expired: the next pass reads it
                // again.
                Ok(Outcome::Refused { .. }) | Err(Error::Unknown(_) | Error::LeaseNotFound) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Moves the zones' brakes, and deletes the allocation keys that are left.
    async fn move_brakes(&self) -> Result<(), Refusal> {
        for what in ["brake", "alloc"] {
            let prefix = first_format::coord(what, "");
            let mut pages = Pages::new(self.kv, &prefix);
            while let Some(page) = pages.next().await? {
                for item in page.items {
                    let mut txn = Txn::new().fenced(COMPONENTS[0], self.token).delete(item.key.clone());
                    if what == "brake" {
                        let zone = String::from_utf8_lossy(&item.key[prefix.len()..]).into_owned();
                        txn = txn.put(brake(&zone), item.value);
                    }
                    self.kv.txn(&txn).await?;
                }
            }
        }
        Ok(())
    }

    /// Writes the format key and releases the elections, in one transaction.
    async fn finish(&self) -> Result<(), Refusal> {
        let txn = Txn::new().fenced(COMPONENTS[0], self.token).put(FORMAT, format::current(false));
        let txn = COMPONENTS.iter().fold(txn, |txn, component| txn.delete(election(component)));
        for _ in 0..TRIES_MAX {
            match self.kv.txn(&txn).await {
                // If it is refused, an earlier attempt was committed and its response lost.
                Ok(_) => return Ok(()),
                Err(Error::Unknown(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(Error::Unavailable("the store does not respond".to_owned()).into())
    }
}
