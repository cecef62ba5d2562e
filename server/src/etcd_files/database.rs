//! Reads etcd's database as the state of a member.
//!
//! A database may be larger than memory. So its values stay in the file, and each pass over the records reads them
//! again. Memory holds only the key index and the changes that were replayed from the WAL.
//!
//! A [`Content`] is used in three steps: read the database, apply the entries of the WAL, and call `finish`. Its
//! changes can be iterated only after that.

use super::buckets::QUOTA_RULES;
use super::members::Members;
use super::small_buckets::{SmallBuckets, decode_number};
use anyhow::{Context, Result, bail, ensure};
use mechi_core::apply::state::State;
use mechi_core::feature_level;
use mechi_core::limits::SNAPSHOT_CHUNK_BYTES;
use mechi_core::mvcc::{Mvcc, Restored, Retained};
use mechi_core::outcome::Fatal;
use mechi_core::store::{Values, Visit, entry};
use mechi_core::types::record::Record;
use mechi_core::types::{Index, Revision, Term};
use mechi_etcd::database::{Bucket, Database, Entries, Seen};
use mechi_etcd::schema::{self, meta};
use mechi_etcd::version::{MINORS, Version};
use mechi_proto::mechi::v1::QuotaRule;
use mechi_proto::mechipb::StateMeta;
use std::collections::BTreeMap;

/// The log position at which every imported cluster begins. The source's own position cannot be used, because it may
/// differ between members that have equal data.
const FIRST_POSITION: Position = Position { term: 1, index: 1 };

/// The place of an entry in a log. The greater of two is the more up to date, by raft's rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) term: Term,
    pub(super) index: Index,
}

/// Refuses the files of an etcd that is newer than all known ones, since they may mean something else.
pub(super) fn check_version(text: &str) -> Result<()> {
    let (oldest, newest) = MINORS.into_inner();
    ensure!(
        Version::of(text) <= Version::NEWEST,
        "it is of etcd {}, and Mechi reads the files of etcd 3.{oldest} to 3.{newest}",
        text.escape_debug()
    );
    Ok(())
}

/// The content of etcd's database, plus the WAL entries that were replayed on top of it.
pub struct Content {
    /// Keys, leases, alarms and users.
    pub(super) state: State,
    /// The members of the source.
    pub(super) members: Members,
    /// The last entry in the database. Its term or its index is 0 if the database does not say.
    pub(super) applied: Position,
    /// The version of the source's cluster; empty if it does not say.
    pub(super) version_text: String,
    pub(super) stored: Stored,
    /// The quota rules. They are kept out of `state`, because etcd did not enforce them, so they must not affect the
    /// replay of its WAL.
    quota_rules: Vec<QuotaRule>,
    /// The changes that were replayed from the WAL; [`Content::finish`] gathers them.
    later: Vec<entry::Entry>,
    /// The revisions that were replayed from the WAL, ascending.
    later_revisions: Vec<LaterRevision>,
    /// The changes that are not compacted, ascending; [`Content::finish`] lists them.
    retained: Vec<entry::Summary>,
}

/// A revision, and the entry of the WAL that has made it.
struct LaterRevision {
    revision: i64,
    index: Index,
}

/// The changes in a database.
pub(super) struct Stored {
    database: Database,
    keys: Bucket,
    /// The newest revision.
    pub(super) revision: i64,
    /// All of the state except keys and members.
    meta: StateMeta,
}

impl Content {
    /// Reads and checks a database.
    ///
    /// # Errors
    ///
    /// The database holds data that no etcd could have written.
    pub(super) fn read(database: Database) -> Result<Self> {
        Self::read_while(database, |_| ()).map(|(content, ())| content)
    }

    /// Like [`Content::read`], and runs `work` on another thread while the keys load. `work` sees the content without
    /// keys.
    pub(super) fn read_while<T: Send>(database: Database, work: impl FnOnce(&Self) -> T + Send) -> Result<(Self, T)> {
        let mut seen = Seen::default();
        let without_keys = Self::without_keys(database, &mut seen)?;

        let (state, work_result) = std::thread::scope(|scope| {
            let worker = scope.spawn(|| work(&without_keys));
            let state = without_keys.stored.read_state(seen);
            let work_result = worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            (state, work_result)
        });
        Ok((Self { state: state?, ..without_keys }, work_result))
    }

    /// Reads all of a database but its keys.
    pub(super) fn without_keys(database: Database, seen: &mut Seen) -> Result<Self> {
        let mut buckets: BTreeMap<_, _> = database.buckets(seen)?.into_iter().collect();
        let keys = buckets.remove(schema::KEY).context("it has no bucket `key`: it is no database of etcd")?;
        let small = SmallBuckets::read(&database, buckets, seen)?;
        for (bucket, key) in [(schema::CLUSTER, schema::CLUSTER_VERSION), (schema::META, meta::STORAGE_VERSION)] {
            check_version(&String::from_utf8_lossy(small.get(bucket, key).unwrap_or_default()))?;
        }
        let state_meta = small.state(FIRST_POSITION.index)?;

        // A compaction may have removed the newest revision.
        let newest = database.last_key(&keys)?.as_deref().and_then(schema::Revision::decode);
        let revision = newest.map_or(1, |newest| newest.main).max(state_meta.compact_revision).max(1);
        let stored = Stored { database, keys, revision, meta: state_meta };

        let version = small.get(schema::CLUSTER, schema::CLUSTER_VERSION).unwrap_or_default();
        Ok(Self {
            state: stored.state_with(std::iter::empty()).context("it is damaged")?,
            members: small.members()?,
            applied: Position {
                term: small.number(schema::META, meta::TERM)?,
                index: small.number(schema::META, meta::INDEX)?,
            },
            version_text: String::from_utf8_lossy(version).into_owned(),
            stored,
            quota_rules: small.decode(QUOTA_RULES)?,
            later: Vec::new(),
            later_revisions: Vec::new(),
            retained: Vec::new(),
        })
    }

    /// Adds the keys to a content that was read [without them](Self::without_keys). `records` must be ascending.
    pub(super) fn load_keys(&mut self, records: Vec<entry::Head>) -> Result<()> {
        self.state = self.stored.state_with(records.into_iter())?;
        Ok(())
    }

    /// The cluster's version; 0.0 if it has none yet.
    pub(super) fn version(&self) -> Version {
        Version::of(&self.version_text)
    }

    /// Records the revision that the WAL's entry at `index` has just made, if it has made one.
    pub(super) fn record_revision(&mut self, index: Index) {
        let revision = self.state.mvcc.revision();
        let recorded = self.later_revisions.last().map_or(self.stored.revision, |last| last.revision);
        if revision > recorded {
            self.later_revisions.push(LaterRevision { revision, index });
        }
    }

    /// The first WAL entry that wrote a revision above `revision`. `revision` must be at least the database's.
    pub(super) fn first_entry_after(&self, revision: i64) -> Option<Index> {
        self.later_revisions.iter().find(|later| later.revision > revision).map(|later| later.index)
    }

    /// The last change of the database's newest revision, if it is a put.
    pub(super) fn newest_put(&self) -> Result<Option<Record>> {
        let Stored { database, keys, revision, .. } = &self.stored;
        let Some(key) = database.last_key(keys)? else { return Ok(None) };

        let is_newest_put = schema::Revision::decode(&key).is_some_and(|at| at.main == *revision && !at.tombstone);
        if !is_newest_put {
            return Ok(None);
        }
        Ok(database.get(keys, &key)?.as_deref().map(Record::from_wire))
    }

    /// Collects the changes from the WAL, and lists all that no compaction removes. No entry may be applied afterwards.
    ///
    /// A `bump` above 0 raises the newest revision by that much, and compacts all older ones. This forces clients to
    /// reload if they have seen revisions that the restored data lacks.
    pub(super) fn finish(&mut self, bump: i64) -> Result<()> {
        let mvcc = &mut self.state.mvcc;
        let later = mvcc.changes(self.stored.revision + 1);
        self.later = later.map(|change| entry::Entry::new(change.revision, change.tombstone, change.head)).collect();

        if bump > 0 {
            ensure!(bump < i64::MAX - mvcc.revision(), "--bump-revision is too high");
            mvcc.bump_revision(bump);
            mvcc.compact(mvcc.revision())?;
        }

        let mut retained = Retained::new(mvcc);
        while retained.step(mvcc)? {}
        (self.retained, _) = retained.finish();
        Ok(())
    }

    /// The metadata (all state except keys and values) for a new cluster. The cluster id and the members are not set
    /// yet.
    pub(super) fn meta(&self) -> StateMeta {
        let StateMeta { revision, compact_revision, content_sum, mut leases, alarms, mut auth, .. } =
            self.state.to_meta();

        // Members with equal data must get equal states, so nothing may depend on the entries that led to the data.
        for lease in &mut leases {
            lease.grant_index = FIRST_POSITION.index;
        }
        if let Some(auth) = &mut auth {
            for user in &mut auth.users {
                user.since = 0;
            }
        }

        StateMeta {
            applied_index: FIRST_POSITION.index,
            applied_term: FIRST_POSITION.term,
            begins_at: FIRST_POSITION.index,
            feature_level: feature_level::LEVEL,
            predecessors: self.members.predecessors(),
            quota_rules: self.quota_rules.clone(),
            revision,
            compact_revision,
            content_sum,
            leases,
            alarms,
            auth,
            ..StateMeta::default()
        }
    }

    /// The number of keys that exist.
    pub fn live_keys(&self) -> u64 {
        self.state.mvcc.live_keys()
    }

    /// Passes all changes that are not compacted to `add`, in the order of their revisions, a few at a time.
    pub(super) fn changes(&self, add: impl FnMut(Vec<entry::Entry>) -> Result<()>) -> Result<()> {
        let is_retained = |revision| self.retained.binary_search_by_key(&revision, |change| change.revision).is_ok();
        self.changes_from(0, |entry| is_retained(entry.revision), add)
    }

    /// Like [`Content::changes`], but filters with `is_wanted`, and skips the database's revisions before `main`.
    pub(super) fn changes_from(
        &self,
        main: i64,
        is_wanted: impl Fn(&entry::Entry) -> bool,
        mut add: impl FnMut(Vec<entry::Entry>) -> Result<()>,
    ) -> Result<()> {
        let mut changes = self.stored.changes_from(main);
        let all = changes.by_ref().chain(self.later.iter().cloned());

        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for entry in all.filter(is_wanted) {
            batch_bytes += entry.record.wire().len();
            batch.push(entry);
            if batch_bytes >= SNAPSHOT_CHUNK_BYTES {
                add(std::mem::take(&mut batch))?;
                batch_bytes = 0;
            }
        }

        changes.finish()?;
        add(batch)
    }
}

impl Stored {
    /// Calls `visit` for each record in order, starting at revision `main`.
    pub(super) fn visit_from(&self, main: i64, mut visit: impl FnMut(entry::Entry) -> Result<()>) -> Result<()> {
        let mut changes = self.changes_from(main);
        for entry in changes.by_ref() {
            visit(entry)?;
        }
        changes.finish()
    }

    /// Looks up the database's record at the revision of `record`, and returns its summary, if it exists.
    pub(super) fn find(&self, record: entry::Summary) -> Result<Option<entry::Summary>> {
        let entry::Summary { revision, tombstone, .. } = record;
        let key = schema::Revision { main: revision.main, sub: revision.sub.into(), tombstone }.encode();
        let wire = self.database.get(&self.keys, &key)?;
        Ok(wire.map(|wire| entry::Entry::new(revision, tombstone, Record::from_wire(&wire)).summary()))
    }

    fn changes_from(&self, main: i64) -> Changes<'_> {
        let from = schema::Revision { main, sub: 0, tombstone: false }.encode();
        Changes::new(self.database.entries_from(&self.keys, from), Seen::default())
    }

    /// Reads all records, and builds the database's state.
    fn read_state(&self, seen: Seen) -> Result<State> {
        let mut changes = Changes::new(self.database.entries(&self.keys), seen);
        let state = self.state_with(changes.by_ref().map(|entry| entry::Head::from(entry).without_value()));

        // Check for a read error first. It ends the iteration early, which may have caused any error in `state`.
        changes.finish()?;
        state.context("it is damaged")
    }

    /// The database's state, with these records as its keys.
    fn state_with(&self, records: impl Iterator<Item = entry::Head>) -> Result<State> {
        let revision = self.revision;
        let Restored { mvcc, attachments, .. } = Mvcc::restore(revision, self.meta.compact_revision, records)?;
        let content_sum = mvcc.content_sum();
        let meta = StateMeta { revision, content_sum, feature_level: feature_level::LEVEL, ..self.meta.clone() };

        let mut state = State::from_meta(meta, mvcc)?;
        state.leases.attach_restored(attachments);
        Ok(state)
    }
}

impl Values for Stored {
    fn visit(&self, revisions: &[Revision], visit: Visit<'_>) -> Result<(), Fatal> {
        for (position, at) in revisions.iter().enumerate() {
            let key = schema::Revision { main: at.main, sub: at.sub.into(), tombstone: false }.encode();
            let wire = self.database.get(&self.keys, &key);
            if let Some(wire) = wire.map_err(|why| Fatal::EngineLost(format!("read revision {at}: {why}")))? {
                visit(position, &wire);
            }
        }
        Ok(())
    }
}

/// The index of the last request in a database; 0 in an empty one.
pub(super) fn applied_index(database: &Database) -> Result<Index> {
    let bucket = database.bucket(schema::META)?.context("it has no bucket `meta`")?;
    database.get(&bucket, meta::INDEX)?.as_deref().map_or(Ok(0), decode_number)
}

/// The changes in the bucket of keys. An error ends the iteration, and [`Changes::finish`] returns it.
struct Changes<'a> {
    entries: Entries<'a>,
    seen: Seen,
    error: Option<anyhow::Error>,
}

impl<'a> Changes<'a> {
    fn new(entries: Entries<'a>, seen: Seen) -> Self {
        Self { entries, seen, error: None }
    }

    /// Fails if an error has ended the iteration.
    fn finish(self) -> Result<()> {
        self.error.map_or(Ok(()), Err)
    }

    fn read(&mut self) -> Result<Option<entry::Entry>> {
        let Some(entry) = self.entries.next(&mut self.seen)? else { return Ok(None) };
        let Some(schema::Revision { main, sub, tombstone }) = schema::Revision::decode(entry.key) else {
            bail!("{:?} is no revision", entry.key)
        };

        let sub = u32::try_from(sub).with_context(|| format!("revision {main} has a change {sub}"))?;
        ensure!(main > 0, "there is no revision {main}");
        Ok(Some(entry::Entry::new(Revision::new(main, sub), tombstone, Record::from_wire(entry.value))))
    }
}

impl Iterator for Changes<'_> {
    type Item = entry::Entry;

    fn next(&mut self) -> Option<entry::Entry> {
        if self.error.is_some() {
            return None;
        }
        self.read().unwrap_or_else(|error| {
            self.error = Some(error);
            None
        })
    }
}
