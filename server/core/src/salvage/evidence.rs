//! What the other files of a member have seen of its WAL.
//!
//! A WAL that was rolled back, or that comes from another cluster, is intact by all of its own checksums. Only the
//! files that were made from its entries show the difference: checkpoints, manifests, chunks, and the records that were
//! flushed after the last checkpoint. A start deletes or replaces these files, so it reads all of them first. An export
//! does the same.
//!
//! A member applies only entries that are durable in its own WAL. So no kill and no power cut fails these checks.

use super::{Damaged, Remains};
use crate::apply::state::State;
use crate::disk::{self, Disk, join, own, sectors};
use crate::entry::Entry;
use crate::outcome::Fatal;
use crate::recovery::{Tail, catch_up, replay};
use crate::snapshot::manifest::Manifest;
use crate::snapshot::{self, chunk};
use crate::store::Store;
use crate::store::carve::{Carved, Newest};
use crate::store::catalog::Catalog;
use crate::store::checkpoint::Checkpoint;
use crate::types::{Index, Term};
use crate::wal::{Recovered, inspect};
use mechi_proto::mechipb::StateMeta;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};

/// How the records after a checkpoint are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    /// By a search of the engine's files. It can take a part of a client's value for a record.
    Quick,
    /// With a second look through the engine, which rules that out. It needs a copy of the generation.
    Confirmed,
}

/// The facts that the WAL must agree with.
#[derive(Debug, Default)]
pub struct Evidence {
    member_id: u64,
    /// The manifests. One from a peer only shows the founding, since it is ahead of the WAL by right.
    snapshots: Vec<Witness>,
    databases: Vec<Database>,
    /// The newest revision in a chunk without a manifest.
    stray_revision: i64,
    /// Whether the file `vouched` is damaged or missing.
    lacks_vouched: bool,
}

/// A file that was made from the entries up to one.
#[derive(Debug)]
struct Witness {
    file: String,
    /// Index and term of that entry; 0 for what is not known.
    index: Index,
    term: Term,
    /// See [`State::founding`].
    founding: u32,
}

#[derive(Debug)]
struct Database {
    checkpoint: Option<Witness>,
    /// Whether the checkpoint has another cluster id. After a recovery, the member's own has that, too.
    has_other_id: bool,
    /// The newest revision that it has.
    revision: i64,
}

impl Evidence {
    /// Reads the snapshots of a member, and all its `databases`: the one in use, and those that were set aside.
    ///
    /// - Errors: [`Fatal::Io`] if a file cannot be read for another reason than damage.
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
        if member.has_had_vouched {
            let understates = inspect::may_understate(member.disk, member.wal);
            evidence.lacks_vouched = understates.map_err(disk::fatal("read the WAL's file `vouched`"))?;
        }
        Ok(evidence)
    }

    fn read_snapshots(&mut self, member: &Damaged<'_, impl Disk>) -> Result<(), Fatal> {
        let Damaged { disk, snapshots: dir, .. } = *member;
        let names = unless_lost(disk.list(dir), dir)?.unwrap_or_default();

        let mut listed_chunks = BTreeSet::new();
        for name in names.iter().filter(|name| own::is_manifest(name)) {
            let file = join(dir, name);
            match snapshot::read_manifest(disk, &file) {
                Ok(manifest) => {
                    listed_chunks.extend(manifest.chunks.iter().map(chunk::Chunk::name));
                    let witness = Witness::of(file, &manifest.meta);
                    let is_own = self.has_made(&manifest);
                    self.snapshots.push(if is_own { witness } else { Witness { index: 0, term: 0, ..witness } });
                }
                Err(Fatal::TooOld { .. }) => {}
                // The name of a damaged manifest still has its index.
                Err(_) => {
                    let index = Index::from_str_radix(&name[..16], 16).expect("a manifest's name begins with it");
                    self.snapshots.push(Witness { file, index, term: 0, founding: 0 });
                }
            }
        }

        // Names begin with the first revision, and the list ascends.
        if let Some(name) = names.iter().rfind(|name| own::is_chunk(name) && !listed_chunks.contains(*name)) {
            let file = join(dir, name);
            let (bytes, _) = unless_lost(disk::read_around_holes(disk, &file), &file)?.unwrap_or_default();
            if let (entries, true) = chunk::carve(name, &bytes) {
                self.stray_revision = entries.last().map_or(0, |entry| entry.revision.main);
            }
        }
        Ok(())
    }

    /// Whether no peer can have sent this snapshot.
    fn has_made(&self, manifest: &Manifest) -> bool {
        let is_alone = matches!(&manifest.meta.members[..], [only] if [0, only.id].contains(&self.member_id));
        is_alone || self.member_id != 0 && manifest.author == self.member_id
    }

    /// Checks all that can be checked without a replay. Returns the revision from which on a state needs no
    /// [`Evidence::replay`].
    ///
    /// - Errors: [`Fatal::Corrupt`] if the WAL lacks entries, may lack some, or is of another cluster.
    pub fn check_wal(&self, disk: &impl Disk, wal: &Recovered) -> Result<i64, Fatal> {
        let databases = self.own_databases(disk, wal)?;
        let (last_index, last_term) = wal.last_logged;
        for Witness { file, index, term, .. } in self.witnesses(&databases) {
            if *index > last_index {
                return Err(old_copy(format!("it ends at entry {last_index}, but {file} has entry {index}")));
            }
            let found_term = wal.term_at(*index).unwrap_or(last_term.min(*term));
            if *term != 0 && found_term != *term {
                let detail = format!("its entry {index} has term {found_term}, but that of {file} has term {term}");
                return Err(old_copy(detail));
            }
        }
        self.check_origin(disk, wal)?;

        if self.lacks_vouched && wal.clean.is_none() {
            let detail = "it is damaged or missing, and the member was not stopped cleanly: the WAL may lack its end";
            return Err(Fatal::Corrupt {
                what: "WAL",
                file: inspect::VOUCHED.into(),
                offset: 0,
                detail: detail.into(),
            });
        }
        Ok(newest_revision(&databases).max(self.stray_revision))
    }

    /// Checks that the WAL and all other files are of one cluster. Equal flags give two clusters equal ids.
    ///
    /// - Errors: [`Fatal::Corrupt`] if they are not.
    pub fn check_origin(&self, disk: &impl Disk, wal: &Recovered) -> Result<(), Fatal> {
        let databases = self.own_databases(disk, wal)?;
        let founded: Vec<&Witness> = self.witnesses(&databases).filter(|witness| witness.founding != 0).collect();
        let apart = |one: &str, other: &str| {
            let detail = format!(
                "{one} and {other} are of two clusters that were founded apart: put this member's own files back. If \
                 only the database is another's, move member/store-v3 out of the data directory"
            );
            Err(Fatal::Corrupt { what: "WAL", file: "wal".into(), offset: 0, detail })
        };

        if let Some(other) = founded.iter().find(|other| other.founding != founded[0].founding) {
            return apart(&founded[0].file, &other.file);
        }
        let has_beginning = wal.first_index <= 1;
        if let Some(witness) = founded.iter().find(|witness| (1..=wal.last_index).contains(&witness.index))
            && has_beginning
            && !has_founding(disk, wal, witness.founding)?
        {
            return apart("the WAL", &witness.file);
        }
        Ok(())
    }

    /// Like [`catch_up`], and checks that the WAL makes every revision that another file has.
    ///
    /// The commit index is recorded late. So this applies entries beyond it, too, as far as those revisions need them.
    ///
    /// - Errors: those of [`catch_up`]; [`Fatal::Corrupt`] if the WAL ends too early.
    pub fn replay<D: Disk>(
        &self,
        (state, catalog): (&mut State, &mut Catalog),
        store: &impl Store,
        disk: &D,
        wal: Recovered,
        resident_bytes: u64,
    ) -> Result<Tail, Fatal> {
        let database_revision = newest_revision(&self.own_databases(disk, &wal)?);
        let tail = catch_up(state, store, catalog, disk, wal, resident_bytes)?;

        let (file, wanted) = match self.stray_revision_of(state) {
            stray if stray > database_revision => ("a chunk", stray),
            _ => ("the database", database_revision),
        };
        for entry in &tail.entries {
            if state.mvcc.revision() < wanted && entry.index > state.applied_index {
                replay(state, store, catalog, std::slice::from_ref(entry), entry.index, resident_bytes)?;
            }
        }

        let revision = state.mvcc.revision();
        if revision < wanted {
            return Err(old_copy(format!("it ends at revision {revision}, but {file} has revision {wanted}")));
        }
        Ok(tail)
    }

    /// Whether a `state` that was salvaged from a WAL with this `last` entry may lack later ones.
    pub(super) fn may_lack_end(&self, state: &State, last: Index) -> bool {
        let databases: Vec<&Database> = self.databases.iter().collect();
        let revision = newest_revision(&databases).max(self.stray_revision_of(state));
        self.lacks_vouched
            || revision > state.mvcc.revision()
            || self.witnesses(&databases).any(|witness| witness.index > last)
    }

    /// A stray chunk may be left of a peer's snapshot, so it counts only for a member that has never had a peer.
    fn stray_revision_of(&self, state: &State) -> i64 {
        let is_alone = state.members.keys().eq([&self.member_id]);
        if is_alone && state.members_removed.is_empty() { self.stray_revision } else { 0 }
    }

    /// The databases, but those whose id and founding both show that they are of another cluster.
    fn own_databases(&self, disk: &impl Disk, wal: &Recovered) -> Result<Vec<&Database>, Fatal> {
        let mut own = Vec::new();
        for database in &self.databases {
            let founding = database.checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.founding);
            let is_in_snapshot = self.snapshots.iter().any(|snapshot| snapshot.founding == founding);
            if !database.has_other_id || founding != 0 && (is_in_snapshot || has_founding(disk, wal, founding)?) {
                own.push(database);
            }
        }
        Ok(own)
    }

    fn witnesses<'a>(&'a self, databases: &'a [&'a Database]) -> impl Iterator<Item = &'a Witness> {
        databases.iter().filter_map(|database| database.checkpoint.as_ref()).chain(&self.snapshots)
    }
}

impl Witness {
    fn of(file: String, meta: &StateMeta) -> Self {
        Self { file, index: meta.applied_index, term: meta.applied_term, founding: meta.founding }
    }
}

impl Database {
    fn read(database: &impl Remains, cluster_id: u64, reading: Reading) -> Result<Self, Fatal> {
        let checkpoint = database.checkpoint().and_then(Checkpoint::from_bytes);
        let sealed: BTreeSet<u64> = checkpoint.iter().flat_map(|own| &own.generations).map(|one| one.id()).collect();
        let meta = checkpoint.map(|checkpoint| checkpoint.meta);

        let mut revision = meta.as_ref().map_or(0, |meta| meta.revision);
        for id in database.generations().into_iter().filter(|id| !sealed.contains(id)) {
            let found = database.open(id).and_then(|file| Newest::find(id, &file));
            let newest = unless_lost(found, &format!("generation {id} of the database"))?.unwrap_or_default();
            revision = revision.max(match reading {
                Reading::Confirmed if newest.has_searched_values => confirmed_revision(database, id, &newest),
                _ => newest.revision,
            });
        }

        let has_other_id = |meta: &StateMeta| cluster_id != 0 && ![0, cluster_id].contains(&meta.cluster_id);
        Ok(Self {
            has_other_id: meta.as_ref().is_some_and(has_other_id),
            checkpoint: meta.map(|meta| Witness::of("the database".into(), &meta)),
            revision,
        })
    }
}

/// The revision of the `newest` record, unless the engine's blocks show that its frame is only a part of a value.
fn confirmed_revision(database: &impl Remains, id: u64, newest: &Newest) -> i64 {
    if newest.frame.is_empty() {
        return newest.revision;
    }
    let blocks = database.blocks(id);
    if !blocks.windows(newest.frame.len()).any(|bytes| bytes == newest.frame) {
        return newest.revision;
    }

    // In adjacent blocks, the search skips each intact frame as a whole.
    let mut carved = Carved::default();
    carved.scan(id, &blocks, true);
    carved.newest_revision()
}

fn newest_revision(databases: &[&Database]) -> i64 {
    databases.iter().map(|database| database.revision).max().unwrap_or(0)
}

/// Whether the WAL has the entry from which `founding` was computed.
fn has_founding(disk: &impl Disk, wal: &Recovered, founding: u32) -> Result<bool, Fatal> {
    wal.has_entry(disk, |entry: &Entry| State::founding_of(entry) == founding)
}

/// `None` if the file is gone or the drive cannot read it. Any other error says nothing about its content.
fn unless_lost<T>(read: io::Result<T>, file: &str) -> Result<Option<T>, Fatal> {
    const GONE: [ErrorKind; 3] = [ErrorKind::NotFound, ErrorKind::NotADirectory, ErrorKind::IsADirectory];
    match read {
        Err(error) if GONE.contains(&error.kind()) || sectors::is_unreadable(&error) => Ok(None),
        read => read.map(Some).map_err(disk::fatal(format!("read {file}"))),
    }
}

fn old_copy(detail: String) -> Fatal {
    Fatal::Corrupt { what: "WAL", file: "wal".into(), offset: 0, detail: format!("{detail}, as in an old copy") }
}
