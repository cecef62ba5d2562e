//! Migrates the data of the first format to this version's keys. Objects keep their uids.
//!
//! The objects do not fit into one transaction, and a migration may be interrupted at any point. It therefore takes
//! three steps, and begins only while no replica leads:
//!
//! 1. Occupy the election keys, and mark the store as migrating. From then on no replica acts.
//! 2. Move the objects in batches.
//! 3. Write the new format key, and release the elections.
//!
//! # Invariants
//!
//! - An object is never stored under both keys: the transaction that writes the new key also deletes the old key.
//! - Each step starts from what the store holds, so the next migration finishes an interrupted one.
//! - Objects of other programs under the old root, mostly Kubernetes', are never written.

pub(crate) mod first_format;
mod moves;

use crate::format::{self, Refusal};
use crate::keys::{FORMAT, brake, election};
use crate::kv::{Error, Guard, KeyValue, Kv, Outcome, Pages, Revision, Txn, get};
use crate::limits::{MIGRATE_BATCH_MAX, MIGRATE_ROUNDS_MAX, TRIES_MAX};
use moves::{Move, plan, read_migrated};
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

/// The components with an election.
const COMPONENTS: [&str; 2] = ["controllers", "scheduler"];

/// The component whose election fences the writes of a migration.
const FENCING_COMPONENT: &str = COMPONENTS[0];

/// Migrates a store's data. Calls `on_progress` with a progress message for each object.
///
/// # Errors
///
/// Fails with [`Refusal::Newer`], with [`Refusal::Leads`] while a replica leads, or with an error of the store. The
/// next migration continues where this one has stopped.
pub async fn run<K: Kv>(kv: &K, mode: Mode, on_progress: &mut impl FnMut(String)) -> Result<Report, Refusal> {
    if let Some(marker) = get(kv, FORMAT).await? {
        format::check_marker(&marker.value)?;
    }
    if mode == Mode::DryRun {
        return dry_run(kv, on_progress).await;
    }

    let token = take_elections(kv).await?;
    let mut migration = Migration { kv, token, report: Report::default() };
    if mode == Mode::Move {
        migration.move_objects(on_progress).await?;
        migration.move_brakes().await?;
        migration.delete_allocation_keys().await?;
    }
    migration.finish().await?;
    Ok(migration.report)
}

async fn dry_run<K: Kv>(kv: &K, on_progress: &mut impl FnMut(String)) -> Result<Report, Refusal> {
    let old = first_format::read(kv).await?;
    let foreign = old.foreign_count;
    let mut left = old.unreadable.clone();

    let moves = plan(old, read_migrated(kv).await?, &mut left);
    for Move { from, to, uid, .. } in &moves {
        on_progress(format!("would move {from} to {to}, uid {uid}"));
    }
    Ok(Report { moved: moves.len(), foreign, left })
}

/// Takes the elections, and marks the store as migrating. Returns the fencing token for the migration's writes.
async fn take_elections<K: Kv>(kv: &K) -> Result<Revision, Refusal> {
    for _ in 0..TRIES_MAX {
        let mut txn = Txn::new();
        for component in COMPONENTS {
            // A leader of the first format would take the moved objects for deleted, and delete their dependents.
            refuse_leader(kv, component, &first_format::election(component), "an older").await?;

            let key = election(component);
            if refuse_leader(kv, component, &key, "this").await?.is_none() {
                txn = txn.guard(Guard::Absent { key: key.clone().into() }).put(key, "mechi-control migrate");
            }
        }

        let marker = get(kv, FORMAT).await?;
        let marker_unchanged = Guard::Seen { key: FORMAT.into(), modified: marker.map_or(0, |item| item.modified) };
        let txn = txn.guard(marker_unchanged).put(FORMAT, format::marker(true));

        match kv.txn(&txn).await {
            // The token is the election key's creation revision. We have to read it, because an earlier, interrupted
            // migration may have created the key.
            Ok(Outcome::Committed(_)) => {
                if let Some(election) = get(kv, &election(FENCING_COMPONENT)).await? {
                    return Ok(election.created);
                }
            }
            Ok(Outcome::Refused { .. }) | Err(Error::Unknown(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(Error::Unavailable("the elections change each time they are looked at".to_owned()).into())
}

/// Reads an election key, and fails if a replica holds it. A replica's key has a lease; a migration's has none.
async fn refuse_leader<K: Kv>(
    kv: &K,
    component: &'static str,
    key: &str,
    whose: &'static str,
) -> Result<Option<KeyValue>, Refusal> {
    match get(kv, key).await? {
        Some(stored) if stored.lease != 0 => {
            let identity = String::from_utf8_lossy(&stored.value).into_owned();
            Err(Refusal::Leads { component, identity, whose })
        }
        stored => Ok(stored),
    }
}

/// A migration that holds the elections.
struct Migration<'a, K> {
    kv: &'a K,
    token: Revision,
    report: Report,
}

impl<K: Kv> Migration<'_, K> {
    /// Starts a transaction whose first guard is the fence. The store refuses it once another migration has finished.
    fn fenced_txn(&self) -> Txn {
        Txn::new().fenced(FENCING_COMPONENT, self.token)
    }

    /// Moves objects in rounds until none are left, because agents and clients of older versions may still write.
    async fn move_objects(&mut self, on_progress: &mut impl FnMut(String)) -> Result<(), Refusal> {
        for _ in 0..MIGRATE_ROUNDS_MAX {
            let old = match first_format::read(self.kv).await {
                Ok(old) => old,
                Err(Error::Compacted(_)) => continue,
                Err(error) => return Err(error.into()),
            };
            let foreign_count = old.foreign_count;
            let unreadable = old.unreadable.clone();

            let mut moves = plan(old, read_migrated(self.kv).await?, &mut self.report.left);
            moves.retain(|planned| !self.report.left.contains_key(&planned.from));
            if moves.is_empty() {
                self.report.foreign = foreign_count;
                self.report.left.extend(unreadable);
                return Ok(());
            }

            self.execute(&moves, on_progress).await?;
        }
        Err(Error::Unavailable("objects of the older version change faster than they are moved".to_owned()).into())
    }

    /// Executes moves in batches. A refused batch is halved, down to the object that caused the refusal.
    async fn execute(&mut self, moves: &[Move], on_progress: &mut impl FnMut(String)) -> Result<(), Refusal> {
        // The next batch is on top of this stack.
        let mut batches: Vec<&[Move]> = moves.chunks(MIGRATE_BATCH_MAX).rev().collect();
        while let Some(batch) = batches.pop() {
            let txn = batch.iter().fold(self.fenced_txn(), |txn, planned| txn.and(planned.txn.clone()));
            let answer = if txn.fits() || batch.len() == 1 {
                self.kv.txn(&txn).await
            } else {
                Err(Error::Refused("the batch is too large".to_owned()))
            };

            let fence = &txn.guards()[0];
            match answer {
                Ok(Outcome::Committed(_)) => {
                    self.report.moved += batch.len();
                    for Move { from, to, uid, .. } in batch {
                        on_progress(format!("moved {from} to {to}, uid {uid}"));
                    }
                }
                Ok(Outcome::Refused { seen, .. }) if seen.first().is_some_and(|state| !fence.holds(state)) => {
                    return Err(Error::Unavailable("another migration has finished meanwhile".to_owned()).into());
                }
                Ok(Outcome::Refused { .. }) | Err(Error::Refused(_)) if batch.len() > 1 => {
                    let (first_half, second_half) = batch.split_at(batch.len() / 2);
                    batches.push(second_half);
                    batches.push(first_half);
                }
                Err(Error::Refused(why)) => {
                    self.report.left.insert(batch[0].from.clone(), why);
                }
                // The object changed, the response was lost, or a heartbeat's lease expired. The next round reads the
                // object again.
                Ok(Outcome::Refused { .. }) | Err(Error::Unknown(_) | Error::LeaseNotFound) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Moves each zone's brake, the key that limits pod evictions.
    async fn move_brakes(&self) -> Result<(), Refusal> {
        let prefix = first_format::brake("");
        let mut pages = Pages::new(self.kv, &prefix);
        while let Some(page) = pages.next().await? {
            for item in page.items {
                let new_key = brake(&String::from_utf8_lossy(&item.key[prefix.len()..]));
                self.kv.txn(&self.fenced_txn().delete(item.key).put(new_key, item.value)).await?;
            }
        }
        Ok(())
    }

    /// Deletes the scheduler's remaining per-node allocation keys. Most were already deleted when their nodes moved.
    async fn delete_allocation_keys(&self) -> Result<(), Refusal> {
        let mut pages = Pages::new(self.kv, &first_format::alloc(""));
        while let Some(page) = pages.next().await? {
            for item in page.items {
                self.kv.txn(&self.fenced_txn().delete(item.key)).await?;
            }
        }
        Ok(())
    }

    /// Writes the format key and releases the elections, in one transaction.
    async fn finish(&self) -> Result<(), Refusal> {
        let mut txn = self.fenced_txn().put(FORMAT, format::marker(false));
        for component in COMPONENTS {
            txn = txn.delete(election(component));
        }

        for _ in 0..TRIES_MAX {
            match self.kv.txn(&txn).await {
                // A refusal means that an earlier attempt was committed, and that its response was lost.
                Ok(_) => return Ok(()),
                Err(Error::Unknown(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Err(Error::Unavailable("the store does not respond".to_owned()).into())
    }
}
