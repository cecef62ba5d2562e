//! Reads a stopped member of etcd for a takeover: its ids, its log position, and its state at the end of its log.
//!
//! In a takeover, the members choose one of their logs, and continue from the state at its end. So this module applies
//! the uncommitted entries too, and keeps a summary of the state before them. If a member's state must not be chosen,
//! it is still read, and [`Stopped::obstacle`] gives the reason.

use super::anchor::Mark;
use super::compare_buckets::{self, Item};
use super::database::{Content, Position};
use super::import::leading_u64;
use super::members::Members;
use super::replay::replay;
use super::requests::Step;
use super::source::{Kind, Source};
use super::wal_tail::Tail;
use anyhow::{Context, Result, bail, ensure};
use aws_lc_rs::digest::{SHA256, digest};
use mechi_core::checksum::digest::content as content_digest;
use mechi_core::mvcc::{Mvcc, Retained};
use mechi_core::store::entry::{Entry, Summary};
use mechi_core::store::tally::Tally;
use mechi_core::types::{Index, KeyRange, Revision, Term};
use mechi_etcd::database::Database;
use mechi_etcd::directory;
use mechi_etcd::wal::Ending;
use mechi_proto::etcdserverpb::AlarmType;
use mechi_proto::mechipb::{ConfState, StateMeta};
use prost::Message;
use serde_json::Value;
use std::hash::{BuildHasher, RandomState};
use std::path::Path;

/// A member of etcd after all entries of its log, committed or not.
pub struct Stopped {
    /// Its id.
    pub member: u64,
    /// Its current term.
    pub term: Term,
    /// The last entry that it knows to be committed.
    pub commit: Index,
    /// The state after its last entry, without keys and values.
    pub meta: StateMeta,
    /// The tally of its keys with their history.
    pub tally: Tally,
    /// A summary of every record that is not compacted, in revision order.
    pub retained: Vec<Summary>,
    /// The revision and the content sum after the committed entries.
    pub committed: (i64, u64),
    /// Whether it has keys of the v2 API, which the state lacks.
    pub has_v2_keys: bool,
    /// Why the takeover must not choose this state, and what to do.
    pub obstacle: Option<String>,
    /// The users, roles and leases that its uncommitted entries may have changed.
    pub open_items: Vec<Item>,
    content: Content,
    /// The records of the unchanged keys that [`super::incremental`] leaves out of `content`: one per key, ascending.
    settled: Vec<Summary>,
    /// The index, term and CRC of each request that was read from the WAL, ascending.
    marks: Vec<Mark>,
}

/// Why the takeover must not choose a member's state.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("its WAL cannot be applied ({0:#}): start etcd here, and stop it with SIGTERM")]
    Unappliable(anyhow::Error),
    /// This can be harmless, since etcd may stop between applying an entry and logging it. But an outdated copy of the
    /// WAL looks the same, and may lack acknowledged entries.
    #[error(
        "its WAL ends at entry {wal_last}, before the database's entry {installed}: if it is a copy, copy it again; \
         otherwise start etcd here until it is healthy"
    )]
    ShortWal { wal_last: Index, installed: Index },
    #[error("its WAL ends with a change of members that may not be committed: start etcd here until it is healthy")]
    UncommittedMemberChange,
    #[error("the alarm CORRUPT is raised for it: repair that under etcd first")]
    Corrupt,
}

impl Stopped {
    /// Reads a data directory and its WAL; changes neither.
    ///
    /// # Errors
    ///
    /// The files are damaged or incomplete.
    pub fn read(data_dir: &Path, wal_dir: &Path) -> Result<Self> {
        let (database, installed) = open(data_dir)?;
        Self::read_with(database, installed, data_dir, wal_dir)
    }

    /// Reads a running member, with a snapshot of its cluster in place of its database.
    pub fn read_beside(snapshot: Database, data_dir: &Path, wal_dir: &Path) -> Result<Self> {
        // The snapshot is not this member's own database, so the WAL need not reach any index: pass 0.
        Self::read_with(snapshot, 0, data_dir, wal_dir)
    }

    fn read_with(database: Database, installed: Index, data_dir: &Path, wal_dir: &Path) -> Result<Self> {
        // The WAL need not reach `installed`: a shorter one is an obstacle below, not an error.
        let read_tail = |content: &Content| Tail::read(data_dir, wal_dir, content, Ending::AnyRecord);
        let (content, tail) = Content::read_while(database, read_tail).context("read the database")?;
        let tail = tail.with_context(|| format!("read the WAL in {}", wal_dir.display()))?;

        Self::new(content, Vec::new(), tail, installed, data_dir)
    }

    /// Applies the `tail` to a database, whose keys are those of `content` and the `settled` ones.
    pub(super) fn new(
        mut content: Content,
        settled: Vec<Summary>,
        tail: Tail,
        installed: Index,
        data_dir: &Path,
    ) -> Result<Self> {
        ensure!(tail.are_members_certain, "its members are not known: no intact file *.snap continues the WAL");
        let Tail { member, last, wal_last, term, committed, uncommitted, members, last_v2_write, marks, .. } = tail;
        let commit = committed.last().map_or(content.applied.index, |logged| logged.index);
        let may_change_members = uncommitted.iter().any(|logged| matches!(logged.step, Step::ConfChange(_)));
        let open_items = compare_buckets::uncommitted_items(&uncommitted);
        let settled_sum = content_sum(&settled);

        // A failure of the replay is an obstacle, not an error.
        let replayed = replay(&mut content, committed);
        let committed_keys =
            (content.state.mvcc.revision(), content.state.mvcc.content_sum().wrapping_add(settled_sum));
        let replayed = replayed.and_then(|()| replay(&mut content, uncommitted));
        let has_v2_keys = has_v2_keys(data_dir, last_v2_write).context("read the files *.snap")?;
        let revision_bump = 0;
        content.finish(revision_bump)?;

        let mut meta = continued_meta(&content, &members, member, last);
        meta.content_sum = meta.content_sum.wrapping_add(settled_sum);
        let (retained, tally) = records(&content.state.mvcc, &settled)?;

        let obstacle = match replayed {
            Err(why) => Some(Obstacle::Unappliable(why)),
            Ok(()) if wal_last < installed => Some(Obstacle::ShortWal { wal_last, installed }),
            Ok(()) if may_change_members => Some(Obstacle::UncommittedMemberChange),
            Ok(()) if is_corrupt(&meta, member) => Some(Obstacle::Corrupt),
            Ok(()) => None,
        };
        let obstacle = obstacle.map(|obstacle| obstacle.to_string());

        Ok(Self {
            member,
            term,
            commit,
            meta,
            tally,
            retained,
            committed: committed_keys,
            has_v2_keys,
            obstacle,
            open_items,
            content,
            settled,
            marks,
        })
    }

    /// The revision after the committed entries.
    pub fn committed_revision(&self) -> i64 {
        let (revision, _sum) = self.committed;
        revision
    }

    /// The anchor for a *preparation* (records converted in advance) that reaches revision `through`. Returns `None` if
    /// it cannot be anchored, in which case the next start must read all files.
    pub fn anchor(&self, through: i64) -> Option<Mark> {
        // `through` must not be below the database's revision, since only later revisions can be mapped to WAL entries.
        // Nor may it be below the compaction revision, since that compaction may be uncommitted.
        let is_after_database = through >= self.content.stored.revision.max(self.meta.compact_revision);
        let is_fit = self.obstacle.is_none() && !self.has_v2_keys;
        if !is_after_database || !is_fit {
            return None;
        }

        let end = self.content.first_entry_after(through).unwrap_or(Index::MAX);
        self.marks.iter().rfind(|mark| mark.index < end && mark.index <= self.commit).copied()
    }

    /// Reads etcd's whole database, and compares it with [`Stopped::retained`]. Returns the number of equal records.
    ///
    /// # Errors
    ///
    /// Names the first difference, or says that the database cannot be read.
    pub fn compare_with_database(&self) -> Result<u64> {
        let stored = &self.content.stored;
        let mut expected = self.retained.iter().take_while(|record| record.revision.main <= stored.revision).peekable();
        let mut equal = 0;

        stored.visit_from(0, |entry| {
            mechi_bulk::give_way();
            let at = entry.revision;
            match expected.next_if(|record| record.revision <= at) {
                Some(record) => {
                    let wanted = record.revision;
                    ensure!(*record == entry.summary(), "its revision {wanted} is missing or has other content");
                    equal += 1;
                }
                // An extra record is harmless if it is compacted, because etcd deletes such records in the background.
                None => ensure!(at.main <= self.meta.compact_revision, "it has the additional revision {at}"),
            }
            Ok(())
        })?;
        ensure!(expected.peek().is_none(), "its last revisions are missing");
        Ok(equal)
    }

    /// Whether this member had the content sum `sum` at `revision`. The pair is another member's
    /// [`Stopped::committed`]. Returns `None` if the revision is compacted.
    pub fn has_had(&self, (revision, sum): (i64, u64)) -> Option<bool> {
        let mvcc = &self.content.state.mvcc;
        if revision >= mvcc.revision() {
            return Some((revision, sum) == (self.meta.revision, self.meta.content_sum));
        }

        let earlier = self.settled.partition_point(|record| record.revision.main <= revision);
        let mut own = content_sum(&self.settled[..earlier]);
        mvcc.scan(&KeyRange::all(), mvcc.readable(revision).ok()?, &mut |item| {
            own = own.wrapping_add(content_digest(item.mod_revision, item.crc));
            true
        });
        Some(own == sum)
    }

    /// Its keys with their history.
    ///
    /// # Panics
    ///
    /// Panics if the member was read from a preparation.
    pub fn keys(&self) -> &Mvcc {
        assert!(self.settled.is_empty(), "the index has only the keys that have changed");
        &self.content.state.mvcc
    }

    /// Passes the records after a revision to `add`, ascending and a few at a time. It may also pass earlier records,
    /// and compacted ones.
    pub fn changes_after(&self, after: Revision, add: impl FnMut(Vec<Entry>) -> Result<()>) -> Result<()> {
        self.content.changes_from(after.main, |_| true, add)
    }
}

/// The state, without keys and values, with which the cluster of `members` continues after the entry `last`.
fn continued_meta(content: &Content, members: &Members, own_id: u64, last: Position) -> StateMeta {
    let mut meta = StateMeta {
        applied_term: last.term,
        applied_index: last.index,
        begins_at: last.index,
        cluster_id: members.cluster_id,
        members: members.listed.values().cloned().collect(),
        members_removed: members.removed.iter().copied().collect(),
        conf_state: Some(ConfState { voters: members.voters(), learners: members.learners(), ..ConfState::default() }),
        // A takeover continues the cluster rather than replacing it.
        predecessors: Vec::new(),
        // Random and nonzero, so that a takeover of copied directories can be told apart from the original.
        founding: RandomState::new().hash_one(own_id) as u32 | 1,
        ..content.meta()
    };

    // Clients cannot renew leases during the takeover, so restore each lease's full TTL, which 0 stands for.
    for lease in &mut meta.leases {
        lease.remaining_ttl = 0;
    }
    meta
}

/// Whether the alarm CORRUPT is raised for `member`, or for the id 0, which names no particular member.
fn is_corrupt(meta: &StateMeta, member: u64) -> bool {
    let mut corruptions = meta.alarms.iter().filter(|alarm| alarm.alarm() == AlarmType::Corrupt);
    corruptions.any(|alarm| alarm.member_id == member || alarm.member_id == 0)
}

/// Opens the database of a data directory; also returns the index that its WAL must reach.
pub(super) fn open(data_dir: &Path) -> Result<(Database, Index)> {
    let Source { database, kind: Kind::Directory { installed }, .. } = Source::directory(data_dir)? else {
        bail!("it is no directory")
    };
    Ok((database, installed))
}

/// Merges the records of `mvcc` with the `settled` ones. Returns them in revision order, with their tally.
pub(super) fn records(mvcc: &Mvcc, settled: &[Summary]) -> Result<(Vec<Summary>, Tally)> {
    let mut indexed = Retained::new(mvcc);
    while indexed.step(mvcc)? {}
    let (mut records, _unflushed) = indexed.finish();

    records.extend_from_slice(settled);
    // This sort merges the two ascending runs in one pass.
    records.sort_by_key(|record| record.revision);

    let mut tally = mvcc.tally();
    for record in settled {
        tally.add(*record);
    }
    Ok((records, tally))
}

/// The contribution of these records to the content sum.
fn content_sum(live: &[Summary]) -> u64 {
    live.iter().fold(0, |sum, record| sum.wrapping_add(content_digest(record.revision, record.crc)))
}

/// Whether the newest file `*.snap` has keys of the v2 API, or the entry `last_v2_write` comes after that file.
fn has_v2_keys(data_dir: &Path, last_v2_write: Option<Index>) -> Result<bool> {
    let Some((index, json)) = directory::old_store(data_dir, 0..=Index::MAX)? else {
        return Ok(last_v2_write.is_some());
    };

    // etcd 3.7 may leave the store out.
    let store: Value = if json.is_empty() { Value::Null } else { serde_json::from_slice(&json)? };
    let keys = store["Root"]["Children"]["1"]["Children"].as_object();

    let is_written_later = last_v2_write.is_some_and(|written| written > index);
    Ok(is_written_later || keys.is_some_and(|keys| !keys.is_empty()))
}

/// A hash of a whole state.
pub fn state_id(meta: &StateMeta, tally: Tally) -> u64 {
    let numbers = [tally.records, tally.bytes, tally.sum].map(u64::to_be_bytes).concat();
    leading_u64(digest(&SHA256, &[numbers, meta.encode_to_vec()].concat()))
}
