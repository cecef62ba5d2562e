//! A stopped member of etcd, read to the end of its log with its ids and its position, for a takeover.

use super::anchor::Mark;
use super::content::Content;
use super::import::first_eight;
use super::items::{self, Item};
use super::replay::replay;
use super::requests::Step;
use super::source::{Kind, Source};
use super::tail::Tail;
use anyhow::{Context, Result, bail, ensure};
use mechi_core::digest::content as content_digest;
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
use ring::digest::{SHA256, digest};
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
    /// The state beside keys and values, at the term and index of its last entry.
    pub meta: StateMeta,
    /// The tally of its keys with their history.
    pub tally: Tally,
    /// Those records, ascending.
    pub retained: Vec<Summary>,
    /// The revision and the sum of the live keys after the committed entries.
    pub committed: (i64, u64),
    /// Whether it has keys of the v2 API, which the state lacks.
    pub has_v2_keys: bool,
    /// Why no cluster may begin with this state, and what to do.
    pub obstacle: Option<String>,
    /// The users, roles and leases that its uncommitted entries may have changed.
    pub open_items: Vec<Item>,
    content: Content,
    /// The only record of each key that `content` lacks, ascending; see [`super::since`].
    settled: Vec<Summary>,
    marks: Vec<Mark>,
}

impl Stopped {
    /// Reads a data directory and its WAL; changes neither.
    ///
    /// - Errors: the files are damaged or incomplete.
    pub fn read(data_dir: &Path, wal_dir: &Path) -> Result<Self> {
        let (database, installed) = open(data_dir)?;
        Self::of(database, installed, data_dir, wal_dir)
    }

    /// Reads a member that runs, with a snapshot of its cluster in place of its database.
    pub fn read_beside(snapshot: Database, data_dir: &Path, wal_dir: &Path) -> Result<Self> {
        Self::of(snapshot, 0, data_dir, wal_dir)
    }

    fn of(database: Database, installed: Index, data_dir: &Path, wal_dir: &Path) -> Result<Self> {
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
        let Tail { member, last, wal_last, term, committed, uncommitted, members, old_write, marks, .. } = tail;
        let commit = committed.last().map_or(content.applied.1, |(index, _)| *index);
        let changes_members = uncommitted.iter().any(|(_, step)| matches!(step, Step::ConfChange(_)));
        let open_items = items::open(&uncommitted);
        let settled_sum = content_sum(&settled);

        let replayed = replay(&mut content, committed);
        let committed = (content.state.mvcc.revision(), content.state.mvcc.content_sum().wrapping_add(settled_sum));
        let replayed = replayed.and_then(|()| replay(&mut content, uncommitted));
        let has_v2_keys = has_v2_keys(data_dir, old_write).context("read the files *.snap")?;
        content.finish(0)?;

        let ids = |learns| members.listed.values().filter(move |it| it.is_learner == learns).map(|it| it.id).collect();
        let mut meta = StateMeta {
            applied_term: last.0,
            applied_index: last.1,
            begins_at: last.1,
            cluster_id: members.cluster_id,
            members: members.listed.values().cloned().collect(),
            members_removed: members.removed.iter().copied().collect(),
            conf_state: Some(ConfState { voters: ids(false), learners: ids(true), ..ConfState::default() }),
            // It is the same cluster.
            predecessors: Vec::new(),
            ..content.meta()
        };
        // Clients could not renew their leases during the switch.
        meta.leases.iter_mut().for_each(|lease| lease.remaining_ttl = 0);
        meta.content_sum = meta.content_sum.wrapping_add(settled_sum);
        let (retained, tally) = records(&content.state.mvcc, &settled)?;
        // A takeover of a copy must not found the same cluster.
        meta.founding = RandomState::new().hash_one(member) as u32 | 1;

        let is_corrupt = |id| meta.alarms.iter().any(|it| it.alarm() == AlarmType::Corrupt && it.member_id == id);
        let obstacle = match replayed {
            Err(why) => Some(format!("its WAL cannot be applied ({why:#}): start etcd here, and stop it with SIGTERM")),
            // etcd can stop after it has applied an entry and before it has logged it. But an old copy of the WAL looks
            // the same, and may lack acknowledged entries.
            Ok(()) if wal_last < installed => Some(format!(
                "its WAL ends at entry {wal_last}, before the database's entry {installed}: if it is a copy, copy it \
                 again; otherwise start etcd here until it is healthy"
            )),
            Ok(()) if changes_members => Some(
                "its WAL ends with a change of members that may not be committed: start etcd here until it is healthy"
                    .to_owned(),
            ),
            Ok(()) if is_corrupt(member) || is_corrupt(0) => {
                Some("the alarm CORRUPT is raised for it: repair that under etcd first".to_owned())
            }
            Ok(()) => None,
        };
        Ok(Self {
            member,
            term,
            commit,
            meta,
            tally,
            retained,
            committed,
            has_v2_keys,
            obstacle,
            open_items,
            content,
            settled,
            marks,
        })
    }

    /// The entry at which a preparation with the records up to revision `through` is anchored; `None` if the next
    /// start must read all files.
    pub fn anchor(&self, through: i64) -> Option<Mark> {
        // The entries that have made the database's revisions are not known, and a later compaction may be uncommitted.
        let is_after_database = through >= self.content.stored.revision.max(self.meta.compact_revision);
        if !is_after_database || self.obstacle.is_some() || self.has_v2_keys {
            return None;
        }

        let end = self.content.first_entry_after(through).unwrap_or(Index::MAX);
        self.marks.iter().rfind(|mark| mark.index < end && mark.index <= self.commit).copied()
    }

    /// Reads etcd's whole database, and compares it with [`Stopped::retained`]. Returns the number of equal records.
    ///
    /// - Errors: the first difference, or the database cannot be read.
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
                // etcd removes the garbage of a compaction in the background.
                None => ensure!(at.main <= self.meta.compact_revision, "it has the additional revision {at}"),
            }
            Ok(())
        })?;
        ensure!(expected.peek().is_none(), "its last revisions are missing");
        Ok(equal)
    }

    /// Whether this member has had another one's [`Stopped::committed`] keys; `None` if that revision is compacted.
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
    /// - Panics: it was read from a preparation.
    pub fn keys(&self) -> &Mvcc {
        assert!(self.settled.is_empty(), "the index has only the keys that have changed");
        &self.content.state.mvcc
    }

    /// Passes the records after a revision to `add`, ascending and a few at a time; also earlier ones and garbage.
    pub fn changes_after(&self, after: Revision, add: impl FnMut(Vec<Entry>) -> Result<()>) -> Result<()> {
        self.content.changes_from(after.main, |_| true, add)
    }
}

/// Opens the database of a data directory; also returns the index that its WAL must reach.
pub(super) fn open(data_dir: &Path) -> Result<(Database, Index)> {
    let Source { database, kind: Kind::Directory { installed }, .. } = Source::directory(data_dir)? else {
        bail!("it is no directory")
    };
    Ok((database, installed))
}

/// The records of an index and the `settled` ones together, ascending, with their tally.
pub(super) fn records(mvcc: &Mvcc, settled: &[Summary]) -> Result<(Vec<Summary>, Tally)> {
    let mut indexed = Retained::new(mvcc);
    while indexed.step(mvcc)? {}
    let mut records = indexed.finish().0;
    records.extend_from_slice(settled);
    // This sort merges the two ascending runs in one pass.
    records.sort_by_key(|record| record.revision);

    let mut tally = mvcc.tally();
    for record in settled {
        tally.add(*record);
    }
    Ok((records, tally))
}

/// What these records add to the sum of the live keys.
fn content_sum(live: &[Summary]) -> u64 {
    live.iter().fold(0, |sum, record| sum.wrapping_add(content_digest(record.revision, record.crc)))
}

/// Whether the newest file `*.snap` has keys of the v2 API, or the entry `old_write` comes after it.
fn has_v2_keys(data_dir: &Path, old_write: Option<Index>) -> Result<bool> {
    let Some((index, json)) = directory::old_store(data_dir, 0..=Index::MAX)? else { return Ok(old_write.is_some()) };
    // etcd 3.7 may leave the store out.
    let store: Value = if json.is_empty() { Value::Null } else { serde_json::from_slice(&json)? };
    let keys = store["Root"]["Children"]["1"]["Children"].as_object();
    Ok(old_write > Some(index) || keys.is_some_and(|keys| !keys.is_empty()))
}

/// A hash of a whole state.
pub fn state_id(meta: &StateMeta, tally: Tally) -> u64 {
    let numbers = [tally.records, tally.bytes, tally.sum].map(u64::to_be_bytes).concat();
    first_eight(digest(&SHA256, &[numbers, meta.encode_to_vec()].concat()))
}
