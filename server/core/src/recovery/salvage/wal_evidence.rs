//! Checks that the WAL is consistent with the member's other files, which were made from its entries.
//!
//! A WAL that was rolled back, or that comes from another cluster, is intact by all of its own checksums. Only the
//! files that were made from its entries show the difference: checkpoints, manifests, and the records that were
//! flushed after the last checkpoint. A starting member may delete or replace these files, so it checks them all first.
//! An export runs the same checks.
//!
//! Two clusters that were started with the same flags have the same id. So clusters are told apart by their *founding*,
//! a number that is computed from one of the cluster's first entries; see [`State::founding_of`]. A trimmed WAL no
//! longer has that entry. So each state also records the checksum of its last entry, which the WAL must agree with.
//!
//! Invariant: a member applies only entries that are durable in its own WAL. So neither a killed process nor a power
//! cut can make these checks fail.

use super::inputs::{Damaged, Remains};
use super::lineage::Lineage;
use super::log::{BitFlips, Log};
use super::witness::{Witness, check_same_founding, founded_apart, rolled_back};
use crate::apply::state::State;
use crate::command;
use crate::disk::{self, Disk, join, own_files, sectors};
use crate::outcome::Fatal;
use crate::recovery::replay::{Tail, catch_up, replay};
use crate::snapshot;
use crate::snapshot::manifest::Manifest;
use crate::store::Store;
use crate::store::carve::{Carved, Layout, Newest};
use crate::store::catalog::Catalog;
use crate::store::checkpoint::Checkpoint;
use crate::types::Index;
use crate::types::entry::Entry;
use crate::wal::{Recovered, inspect};
use mechi_proto::mechipb::StateMeta;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};

/// How the records after a checkpoint are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// Search the storage engine's raw files for frames. This can mistake a part of a client's value for a frame.
    Quick,
    /// Confirm the result by reading the blocks through the engine. This needs a copy of the generation.
    Confirmed,
}

/// The facts that the WAL must agree with.
#[derive(Debug, Default)]
pub struct Evidence {
    member_id: u64,
    /// One witness for each manifest.
    snapshots: Vec<Witness>,
    /// A manifest whose ids show that it is another cluster's.
    foreign_snapshot: Option<String>,
    databases: Vec<Database>,
    /// Whether the file `vouched` is damaged or missing.
    lacks_vouched: bool,
}

/// What one database shows.
#[derive(Debug)]
struct Database {
    checkpoint: Option<Witness>,
    /// Whether the checkpoint's cluster id differs from the member's. The database may still be the member's own,
    /// because recovering a cluster changes the cluster's id.
    has_other_id: bool,
    /// The newest revision in the database.
    revision: i64,
}

impl Evidence {
    /// Reads the snapshots of a member, and all its `databases`: the one in use, and those that were set aside.
    ///
    /// # Errors
    ///
    /// [`Fatal::Io`] if a file cannot be read for another reason than damage.
    pub fn read<D: Disk, R: Remains>(
        member: &Damaged<'_, D>,
        databases: &[R],
        reading: Reading,
    ) -> Result<Self, Fatal> {
        let mut evidence = Self { member_id: member.member_id, ..Self::default() };
        evidence.read_snapshots(member)?;
        for database in databases {
            evidence.databases.push(Database::read(database, member.cluster_id, reading)?);
        }
        evidence.foreign_snapshot = evidence.find_foreign_snapshot(member)?;

        if member.has_had_vouched {
            let may_understate = inspect::may_understate(member.disk, member.wal);
            evidence.lacks_vouched = may_understate.map_err(disk::fatal("read the WAL's file `vouched`"))?;
        }
        Ok(evidence)
    }

    fn read_snapshots(&mut self, member: &Damaged<'_, impl Disk>) -> Result<(), Fatal> {
        let Damaged { disk, snapshots: dir, .. } = *member;
        let names = unless_lost(disk.list(dir), dir)?.unwrap_or_default();

        for name in names.iter().filter(|name| own_files::is_manifest(name)) {
            let file = join(dir, name);
            let witness = match snapshot::read_manifest(disk, &file) {
                Ok(manifest) => self.witness_of(file, &manifest),
                Err(Fatal::TooOld { .. }) => continue,
                // The file name of a damaged manifest still tells its index.
                Err(_) => {
                    let index =
                        Index::from_str_radix(&name[..16], 16).expect("a manifest's name begins with its index");
                    Witness { file, index, ..Witness::default() }
                }
            };
            self.snapshots.push(witness);
        }

        Ok(())
    }

    /// The name of a manifest whose ids prove that it is not the `member`'s.
    fn find_foreign_snapshot(&self, member: &Damaged<'_, impl Disk>) -> Result<Option<String>, Fatal> {
        if member.member_id == 0 || member.cluster_id == 0 {
            return Ok(None);
        }

        let databases: Vec<&Database> = self.databases.iter().collect();
        let states = self.witnesses(&databases).map(|witness| &witness.ids);
        let lineage = Lineage::new(member.cluster_id, member.member_id, states);
        let Some(suspect) = self.snapshots.iter().find(|snapshot| lineage.excludes(&snapshot.ids)) else {
            return Ok(None);
        };

        // Without a database, only the WAL may know of a recovery. Its entry does not name the former cluster id.
        if has_recovery(member)? {
            return Ok(None);
        }
        Ok(Some(suspect.file.clone()))
    }

    /// Makes the witness for a manifest. A snapshot from a peer may legitimately be ahead of the WAL, so its witness
    /// has no index or term that the WAL must reach.
    fn witness_of(&self, file: String, manifest: &Manifest) -> Witness {
        let witness = Witness::new(file, &manifest.meta, Some(manifest.author));
        if self.is_own_snapshot(manifest) { witness } else { Witness { index: 0, term: 0, ..witness } }
    }

    /// Whether this snapshot was certainly made by this member, and not received from a peer.
    fn is_own_snapshot(&self, manifest: &Manifest) -> bool {
        let is_id_known = self.member_id != 0;
        let is_author = is_id_known && manifest.author == self.member_id;
        let is_only_member = match &manifest.meta.members[..] {
            [only] => !is_id_known || only.id == self.member_id,
            _ => false,
        };
        is_author || is_only_member
    }

    /// Checks all that can be checked without a replay.
    ///
    /// Returns the newest revision in the other files. If the restored state is older than that, the caller must also
    /// call [`Evidence::replay`].
    ///
    /// # Errors
    ///
    /// [`Fatal::Corrupt`] if the WAL lacks entries, may lack some, or belongs to another cluster.
    pub fn check_wal(&self, disk: &impl Disk, wal: &Recovered) -> Result<i64, Fatal> {
        let databases = self.own_databases(disk, wal)?;
        for witness in self.witnesses(&databases) {
            witness.check_entry(wal)?;
        }
        self.check_origin(disk, wal)?;

        if self.lacks_vouched && wal.clean.is_none() {
            let file = inspect::VOUCHED.into();
            let detail = "it is damaged or missing, and the member was not stopped cleanly: the WAL may lack its end";
            return Err(Fatal::Corrupt { what: "WAL", file, offset: 0, detail: detail.into() });
        }
        Ok(newest_revision(&databases))
    }

    /// Checks that the snapshots and the databases with this member's cluster id belong to the same cluster. Unlike
    /// [`Evidence::check_origin`], this needs no readable WAL.
    ///
    /// # Errors
    ///
    /// [`Fatal::Corrupt`] if they do not.
    pub fn check_origin_without_wal(&self) -> Result<(), Fatal> {
        self.check_same_cluster(&self.databases_with_own_id())
    }

    /// Checks that the snapshots and databases were made from the intact entries of a WAL that may be damaged.
    ///
    /// # Errors
    ///
    /// [`Fatal::Corrupt`] if they were made from other entries.
    pub fn check_intact_entries(&self, member: &Damaged<'_, impl Disk>) -> Result<(), Fatal> {
        let log = Log::scan(member.disk, member.wal, BitFlips::CountAsDamage);
        for witness in self.witnesses(&self.databases_with_own_id()) {
            witness.check_fingerprint(|index| log.entry(index))?;
        }
        Ok(())
    }

    /// Checks that the WAL and all other files belong to the same cluster.
    ///
    /// # Errors
    ///
    /// [`Fatal::Corrupt`] if they do not.
    pub fn check_origin(&self, disk: &impl Disk, wal: &Recovered) -> Result<(), Fatal> {
        let databases = self.own_databases(disk, wal)?;
        self.check_same_cluster(&databases)?;

        // If the WAL still begins at index 1 and reaches a witness's index, it must contain the entry from which that
        // witness's founding was computed.
        let is_reached = |witness: &&Witness| witness.founding != 0 && (1..=wal.last_index).contains(&witness.index);
        if wal.first_index <= 1
            && let Some(witness) = self.witnesses(&databases).find(is_reached)
            && !has_founding(disk, wal, witness.founding)?
        {
            return Err(founded_apart("the WAL", &witness.file));
        }

        for witness in self.witnesses(&databases) {
            witness.check_fingerprint(|index| wal.entry(disk, index))?;
        }
        Ok(())
    }

    /// Checks that the member's identity, its snapshots and `databases` belong to the same cluster.
    fn check_same_cluster(&self, databases: &[&Database]) -> Result<(), Fatal> {
        if let Some(file) = &self.foreign_snapshot {
            return Err(founded_apart("the member's identity", file));
        }

        let witnesses: Vec<&Witness> = self.witnesses(databases).filter(|witness| witness.founding != 0).collect();
        check_same_founding(&witnesses)
    }

    fn databases_with_own_id(&self) -> Vec<&Database> {
        self.databases.iter().filter(|database| !database.has_other_id).collect()
    }

    /// Like [`catch_up`], but also checks that the replay reaches the newest revision found in any other file.
    ///
    /// The WAL's commit index may lag, so this also applies later entries until it reaches that revision.
    ///
    /// # Errors
    ///
    /// Any error of [`catch_up`], or [`Fatal::Corrupt`] if the WAL ends too early.
    pub fn replay<D: Disk>(
        &self,
        (state, catalog): (&mut State, &mut Catalog),
        store: &impl Store,
        disk: &D,
        wal: Recovered,
        resident_bytes: u64,
    ) -> Result<Tail, Fatal> {
        let wanted = newest_revision(&self.own_databases(disk, &wal)?);
        let tail = catch_up(state, store, catalog, disk, wal, resident_bytes)?;

        for entry in &tail.entries {
            if state.mvcc.revision() < wanted && entry.index > state.applied_index {
                replay(state, store, catalog, std::slice::from_ref(entry), entry.index, resident_bytes)?;
            }
        }

        let revision = state.mvcc.revision();
        if revision < wanted {
            return Err(rolled_back(format!("it ends at revision {revision}, but the database has revision {wanted}")));
        }
        Ok(tail)
    }

    /// Whether the checkpoint with the state `meta` belongs to another cluster than the `member`.
    ///
    /// The ids also differ after `mechi recover`, which appends an entry that changes the cluster's id. If the WAL has
    /// that entry, the checkpoint may be from before it.
    pub fn is_foreign(&self, meta: &StateMeta, member: &Damaged<'_, impl Disk>) -> bool {
        let are_ids_known = member.cluster_id != 0 && meta.cluster_id != 0;
        are_ids_known && meta.cluster_id != member.cluster_id && has_recovery(member).is_ok_and(|is_found| !is_found)
    }

    /// Whether a `state` that was salvaged from a WAL with this `last` entry may lack later entries.
    pub(super) fn may_lack_end(&self, state: &State, last: Index) -> bool {
        let databases: Vec<&Database> = self.databases.iter().collect();
        let has_later_revision = newest_revision(&databases) > state.mvcc.revision();
        let has_later_entry = self.witnesses(&databases).any(|witness| witness.index > last);
        self.lacks_vouched || has_later_revision || has_later_entry
    }

    /// The databases that may belong to this member. A database with a different cluster id is included only if its
    /// founding matches the member's.
    fn own_databases(&self, disk: &impl Disk, wal: &Recovered) -> Result<Vec<&Database>, Fatal> {
        let mut own = Vec::new();
        for database in &self.databases {
            let founding = database.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.founding);
            if !database.has_other_id || self.is_own_founding(founding, disk, wal)? {
                own.push(database);
            }
        }
        Ok(own)
    }

    /// Whether one of the member's snapshots or its WAL has this `founding`.
    fn is_own_founding(&self, founding: u32, disk: &impl Disk, wal: &Recovered) -> Result<bool, Fatal> {
        if founding == 0 {
            return Ok(false);
        }
        let is_in_snapshot = self.snapshots.iter().any(|snapshot| snapshot.founding == founding);
        Ok(is_in_snapshot || has_founding(disk, wal, founding)?)
    }

    /// The checkpoints of `databases`, and all manifests.
    fn witnesses<'a>(&'a self, databases: &'a [&'a Database]) -> impl Iterator<Item = &'a Witness> {
        databases.iter().filter_map(|database| database.checkpoint.as_ref()).chain(&self.snapshots)
    }
}

impl Database {
    fn read(database: &impl Remains, cluster_id: u64, reading: Reading) -> Result<Self, Fatal> {
        let mut found = Self { checkpoint: None, has_other_id: false, revision: 0 };
        let mut sealed = BTreeSet::new();
        if let Some(Checkpoint { meta, generations, .. }) = database.checkpoint().and_then(Checkpoint::from_bytes) {
            let are_ids_known = cluster_id != 0 && meta.cluster_id != 0;
            found.has_other_id = are_ids_known && meta.cluster_id != cluster_id;
            found.checkpoint = Some(Witness::new("the database".into(), &meta, None));
            found.revision = meta.revision;
            sealed.extend(generations.iter().map(|generation| generation.id()));
        }

        // Generations that the checkpoint does not list may have newer records.
        for id in database.generations() {
            if !sealed.contains(&id) {
                found.revision = found.revision.max(newest_revision_in(database, id, reading)?);
            }
        }
        Ok(found)
    }
}

/// The newest revision in generation `id`, or 0.
fn newest_revision_in(database: &impl Remains, id: u64, reading: Reading) -> Result<i64, Fatal> {
    let searched = database.open(id).and_then(|file| Newest::find(id, &file));
    let newest = unless_lost(searched, &format!("generation {id} of the database"))?.unwrap_or_default();

    if reading == Reading::Confirmed && newest.has_searched_values {
        return Ok(confirmed_revision(database, id, &newest));
    }
    Ok(newest.revision)
}

/// Checks the result of a raw search, which may have mistaken a part of a value for a frame. If the engine's blocks
/// contain the supposed frame, returns the newest revision in those blocks. Otherwise returns the search's result
/// unchanged.
fn confirmed_revision(database: &impl Remains, id: u64, newest: &Newest) -> i64 {
    if newest.frame.is_empty() {
        return newest.revision;
    }

    // If the engine has lost the frame, its blocks cannot tell whether the frame is real.
    let blocks = database.blocks(id);
    let is_in_blocks = blocks.windows(newest.frame.len()).any(|bytes| bytes == newest.frame);
    if !is_in_blocks {
        return newest.revision;
    }

    // In adjacent blocks, the search skips each intact frame as a whole, and so never looks into a value.
    let mut carved = Carved::default();
    carved.scan(id, &blocks, Layout::Adjacent);
    carved.newest_revision()
}

fn newest_revision(databases: &[&Database]) -> i64 {
    databases.iter().map(|database| database.revision).max().unwrap_or(0)
}

/// Whether an intact entry of the WAL records the recovery that gave the `member`'s cluster its id.
fn has_recovery(member: &Damaged<'_, impl Disk>) -> Result<bool, Fatal> {
    let log = Log::scan(member.disk, member.wal, BitFlips::CountAsDamage);
    let mut is_found = false;
    log.visit(0, log.last, |entries| {
        is_found |= entries.iter().any(|entry| command::resets_cluster_to(&entry.data, member.cluster_id));
        Ok(())
    })?;
    Ok(is_found)
}

/// Whether the WAL has the entry from which `founding` was computed.
fn has_founding(disk: &impl Disk, wal: &Recovered, founding: u32) -> Result<bool, Fatal> {
    wal.has_entry(disk, |entry: &Entry| State::founding_of(entry) == founding)
}

/// Turns the error for a file that is gone, or that the drive cannot read, into `None`. Any other error says nothing
/// about the file's content, and stays an error.
fn unless_lost<T>(read: io::Result<T>, file: &str) -> Result<Option<T>, Fatal> {
    const GONE: [ErrorKind; 3] = [ErrorKind::NotFound, ErrorKind::NotADirectory, ErrorKind::IsADirectory];
    match read {
        Err(error) if GONE.contains(&error.kind()) || sectors::is_unreadable(&error) => Ok(None),
        read => read.map(Some).map_err(disk::fatal(format!("read {file}"))),
    }
}
