//! Reads etcd's database as the state of a member.
//!
//! Values stay in the database, and each pass over the changes reads them again. So the memory that this needs is that of the key
//! index, and of the changes that the WAL adds.

use super::buckets::QUOTA_RULES;
use super::limits::SMALL_BUCKETS_BYTES_MAX;
use super::members::Members;
use anyhow::{Context, Result, bail, ensure};
use mechi_core::apply::state::State;
use mechi_core::feature;
use mechi_core::limits::{SLICE_KEYS_MAX, SNAPSHOT_CHUNK_BYTES};
use mechi_core::mvcc::{Mvcc, Restored};
use mechi_core::outcome::Fatal;
use mechi_core::record::Record;
use mechi_core::store::{Values, entry};
use mechi_core::types::{Index, Revision, Term};
use mechi_etcd::database::{Bucket, Database, Entries, Seen};
use mechi_etcd::schema::{self, auth, meta};
use mechi_proto::etcdserverpb::AlarmMember;
use mechi_proto::mechi::v1::QuotaRule;
use mechi_proto::mechipb::{AuthState, AuthUser, Lease, StateMeta};
use mechi_proto::{authpb, etcdfilepb};
use prost::Message;
use std::collections::BTreeMap;

/// The index and the term at which every imported cluster begins. The source's would differ between members with equal data.
const FIRST_INDEX: Index = 1;
const FIRST_TERM: Term = 1;

/// Everything in a database, and what was applied to it since.
pub struct Content {
    /// Keys, leases, alarms and users.
    pub(super) state: State,
    /// The members of the source.
    pub(super) members: Members,
    /// Term and index of the last entry in the database; each is 0 if it does not say.
    pub(super) applied: (Term, Index),
    /// The version of the source's cluster; empty if it does not say.
    pub(super) version: String,
    pub(super) stored: Stored,
    /// They are not in `state`, since etcd has applied the requests of its WAL without them.
    quota_rules: Vec<QuotaRule>,
    /// The changes after those of the database; [`Content::finish`] gathers them.
    later: Vec<entry::Entry>,
    /// Each revision after those of the database, with the entry of the WAL that has made it; ascending.
    made: Vec<(i64, Index)>,
}

/// The changes in a database.
pub(super) struct Stored {
    database: Database,
    keys: Bucket,
    /// The newest revision.
    pub(super) revision: i64,
    /// The state beside keys and members.
    meta: StateMeta,
}

impl Content {
    /// Reads and checks a database.
    ///
    /// - Errors: the database holds data that no etcd could have written.
    pub(super) fn read(database: Database) -> Result<Self> {
        Self::read_while(database, |_| ()).map(|(content, ())| content)
    }

    /// The same, while another thread runs `work` on the content without its keys.
    pub(super) fn read_while<T: Send>(database: Database, work: impl FnOnce(&Self) -> T + Send) -> Result<(Self, T)> {
        let mut seen = Seen::default();
        let without_keys = Self::without_keys(database, &mut seen)?;

        let (state, done) = std::thread::scope(|scope| {
            let working = scope.spawn(|| work(&without_keys));
            let stored = &without_keys.stored;
            let mut changes = Changes::new(stored.database.entries(&stored.keys), seen);
            let state = stored.state(changes.by_ref().map(|entry| entry::Head::from(entry).without_value()));
            // Report a read error first: to the restore it looked like the end of the changes.
            let state = changes.failed.map_or_else(|| state.context("it is damaged"), Err);
            (state, working.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        });
        Ok((Self { state: state?, ..without_keys }, done))
    }

    /// Reads all of a database but its keys.
    pub(super) fn without_keys(database: Database, seen: &mut Seen) -> Result<Self> {
        let mut buckets: BTreeMap<_, _> = database.buckets(seen)?.into_iter().collect();
        let keys = buckets.remove(schema::KEY).context("it has no bucket `key`: it is no database of etcd")?;
        let small = Small::read(&database, buckets, seen)?;
        let state = small.state()?;

        // A compaction may have removed the newest revision.
        let newest = database.last_key(&keys)?.as_deref().and_then(schema::Revision::decode);
        let revision = newest.map_or(1, |newest| newest.main).max(state.compact_revision).max(1);
        let stored = Stored { database, keys, revision, meta: state };

        let version = small.get(schema::CLUSTER, schema::CLUSTER_VERSION).unwrap_or_default();
        Ok(Self {
            state: stored.state(std::iter::empty()).context("it is damaged")?,
            members: small.members()?,
            applied: (small.fact(meta::TERM)?, small.fact(meta::INDEX)?),
            version: String::from_utf8_lossy(version).into_owned(),
            stored,
            quota_rules: small.decode(QUOTA_RULES)?,
            later: Vec::new(),
            made: Vec::new(),
        })
    }

    /// Gives a content [without keys](Self::without_keys) these records of its database, which are ascending.
    pub(super) fn load_keys(&mut self, records: Vec<entry::Head>) -> Result<()> {
        self.state = self.stored.state(records.into_iter())?;
        Ok(())
    }

    /// Notes the revision after the WAL's entry at `index`.
    pub(super) fn note_revision(&mut self, index: Index) {
        let revision = self.state.mvcc.revision();
        if revision > self.made.last().map_or(self.stored.revision, |(newest, _)| *newest) {
            self.made.push((revision, index));
        }
    }

    /// The first entry of the WAL that has made a revision above this one, which is not below the database's.
    pub(super) fn first_entry_after(&self, revision: i64) -> Option<Index> {
        self.made.iter().find(|(made, _)| *made > revision).map(|(_, index)| *index)
    }

    /// The last change of the database's newest revision, if it is a put.
    pub(super) fn newest_put(&self) -> Result<Option<Record>> {
        let Stored { database, keys, revision, .. } = &self.stored;
        let is_put =
            |key: &Vec<u8>| schema::Revision::decode(key).is_some_and(|at| at.main == *revision && !at.tombstone);
        let Some(key) = database.last_key(keys)?.filter(is_put) else { return Ok(None) };
        Ok(database.get(keys, &key)?.as_deref().map(Record::from_wire))
    }

    /// Ends the changes. The newest revision is raised by `bump`, and all older ones are compacted then: clients that know
    /// later revisions than a backup must read everything again.
    pub(super) fn finish(&mut self, bump: i64) -> Result<()> {
        let index = &mut self.state.mvcc;
        let later = index.changes(self.stored.revision + 1);
        self.later = later.map(|change| entry::Entry::new(change.revision, change.tombstone, change.head)).collect();
        if bump > 0 {
            ensure!(bump < i64::MAX - index.revision(), "--bump-revision is too high");
            index.bump_revision(bump);
            index.compact(index.revision())?;
        }
        while !index.sweep(i64::MAX, SLICE_KEYS_MAX).done {}
        Ok(())
    }

    /// The state beside keys and values for a new cluster, which has no id and no members yet. Nothing in it depends on the
    /// entries by which the source came to its data.
    pub(super) fn meta(&self) -> StateMeta {
        let StateMeta { revision, compact_revision, content_sum, mut leases, alarms, mut auth, .. } =
            self.state.to_meta();
        leases.iter_mut().for_each(|lease| lease.grant_index = FIRST_INDEX);
        auth.iter_mut().flat_map(|auth| &mut auth.users).for_each(|user| user.since = 0);
        StateMeta {
            applied_index: FIRST_INDEX,
            applied_term: FIRST_TERM,
            begins_at: FIRST_INDEX,
            feature_level: feature::LEVEL,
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
        self.changes_from(0, |entry| self.state.mvcc.holds(entry.record.key(), entry.revision), add)
    }

    /// Like [`Content::changes`], but passes all that `is_wanted`, and reads no revision of the database before `main`.
    pub(super) fn changes_from(
        &self,
        main: i64,
        is_wanted: impl Fn(&entry::Entry) -> bool,
        mut add: impl FnMut(Vec<entry::Entry>) -> Result<()>,
    ) -> Result<()> {
        let mut changes = self.stored.changes_from(main);
        let all = changes.by_ref().chain(self.later.iter().cloned());
        let (mut some, mut bytes) = (Vec::new(), 0);
        for entry in all.filter(is_wanted) {
            bytes += entry.record.wire().len();
            some.push(entry);
            if bytes >= SNAPSHOT_CHUNK_BYTES {
                add(std::mem::take(&mut some))?;
                bytes = 0;
            }
        }
        changes.failed.map_or(Ok(()), Err)?;
        add(some)
    }
}

impl Stored {
    /// Passes the records from revision `main` on to `visit`, ascending.
    pub(super) fn visit_from(&self, main: i64, mut visit: impl FnMut(entry::Entry) -> Result<()>) -> Result<()> {
        let mut changes = self.changes_from(main);
        changes.by_ref().try_for_each(&mut visit)?;
        changes.failed.map_or(Ok(()), Err)
    }

    /// The summary of the database's own record in the place of this one; `None` if it has none.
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

    /// The database's state, with these records as its keys.
    fn state(&self, records: impl Iterator<Item = entry::Head>) -> Result<State> {
        let revision = self.revision;
        let Restored { mvcc, attachments, .. } = Mvcc::restore(revision, self.meta.compact_revision, records)?;
        let content_sum = mvcc.content_sum();
        let meta = StateMeta { revision, content_sum, feature_level: feature::LEVEL, ..self.meta.clone() };

        let mut state = State::from_meta(meta, mvcc)?;
        for (key, lease) in attachments {
            state.leases.attach(&key, lease);
        }
        Ok(state)
    }
}

impl Values for Stored {
    fn find_all(&self, revisions: &[Revision]) -> Result<Vec<Option<Record>>, Fatal> {
        let find = |at: &Revision| {
            let key = schema::Revision { main: at.main, sub: at.sub.into(), tombstone: false }.encode();
            let wire = self.database.get(&self.keys, &key);
            Ok(wire
                .map_err(|why| Fatal::EngineLost(format!("read revision {at}: {why}")))?
                .as_deref()
                .map(Record::from_wire))
        };
        revisions.iter().map(find).collect()
    }
}

/// The index of the last request in a database; 0 in an empty one.
pub(super) fn index(database: &Database) -> Result<Index> {
    let facts = database.bucket(schema::META)?.context("it has no bucket `meta`")?;
    database.get(&facts, meta::INDEX)?.as_deref().map_or(Ok(0), number)
}

/// The keys and values of a bucket.
type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// All buckets except the key bucket, by name; together they are small.
struct Small(BTreeMap<Vec<u8>, Pairs>);

impl Small {
    fn read(database: &Database, buckets: BTreeMap<Vec<u8>, Bucket>, seen: &mut Seen) -> Result<Self> {
        let (mut small, mut bytes) = (BTreeMap::new(), 0);
        for (name, bucket) in buckets {
            let (mut entries, mut content) = (database.entries(&bucket), Vec::new());
            while let Some(entry) = entries.next(seen)? {
                bytes += entry.key.len() + entry.value.len();
                ensure!(
                    bytes <= SMALL_BUCKETS_BYTES_MAX,
                    "it has more than {SMALL_BUCKETS_BYTES_MAX} bytes beside its keys"
                );
                content.push((entry.key.to_vec(), entry.value.to_vec()));
            }
            small.insert(name, content);
        }
        Ok(Self(small))
    }

    fn entries(&self, bucket: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.0.get(bucket).into_iter().flatten().map(|(key, value)| (&key[..], &value[..]))
    }

    fn get(&self, bucket: &[u8], key: &[u8]) -> Option<&[u8]> {
        self.entries(bucket).find(|(found, _)| *found == key).map(|(_, value)| value)
    }

    /// Decodes what one bucket holds.
    fn decode<M: Message + Default>(&self, bucket: &[u8]) -> Result<Vec<M>> {
        let decode =
            |(_, value)| M::decode(value).with_context(|| format!("bucket {}", String::from_utf8_lossy(bucket)));
        self.entries(bucket).map(decode).collect()
    }

    /// A number in the bucket `meta`; 0 if it is not there.
    fn fact(&self, name: &[u8]) -> Result<u64> {
        self.get(schema::META, name).map_or(Ok(0), number)
    }

    fn members(&self) -> Result<Members> {
        let removed = self.entries(schema::MEMBERS_REMOVED).map(|(id, _)| id);
        Members::decode(self.entries(schema::MEMBERS).map(|(_, member)| member), removed)
    }

    /// The state beside keys and members.
    fn state(&self) -> Result<StateMeta> {
        let compaction = |name| -> Result<i64> {
            let Some(value) = self.get(schema::META, name) else { return Ok(-1) };
            Ok(schema::Revision::decode(value).context("the revision of its compaction")?.main)
        };
        let leases = self.decode::<etcdfilepb::Lease>(schema::LEASE)?.into_iter().map(|lease| Lease {
            id: lease.id,
            ttl: lease.ttl,
            remaining_ttl: lease.remaining_ttl,
            grant_index: FIRST_INDEX,
        });
        let alarms = self.entries(schema::ALARM).map(|(alarm, _)| AlarmMember::decode(alarm));
        Ok(StateMeta {
            // etcd finishes an interrupted compaction when it starts.
            compact_revision: compaction(meta::COMPACTION)?.max(compaction(meta::FINISHED_COMPACTION)?),
            leases: leases.collect(),
            alarms: alarms.collect::<Result<_, _>>().context("bucket alarm")?,
            auth: self.auth()?,
            ..StateMeta::default()
        })
    }

    fn auth(&self) -> Result<Option<AuthState>> {
        let revision = self.get(schema::AUTH, auth::REVISION).map(number).transpose()?.unwrap_or(0);
        let users = self.decode::<authpb::User>(schema::AUTH_USERS)?;
        // The revision is 1 until the first user or role.
        Ok((revision > 1).then_some(AuthState {
            enabled: self.get(schema::AUTH, auth::ENABLED) == Some(&[1]),
            revision,
            users: users.into_iter().map(|user| AuthUser { user: Some(user), since: 0 }).collect(),
            roles: self.decode(schema::AUTH_ROLES)?,
        }))
    }
}

fn number(value: &[u8]) -> Result<u64> {
    let bytes = value.try_into().ok().with_context(|| format!("a number of {} bytes", value.len()))?;
    Ok(u64::from_be_bytes(bytes))
}

/// The changes in the bucket of keys. It ends at an error, and keeps it.
struct Changes<'a> {
    entries: Entries<'a>,
    seen: Seen,
    failed: Option<anyhow::Error>,
}

impl<'a> Changes<'a> {
    fn new(entries: Entries<'a>, seen: Seen) -> Self {
        Self { entries, seen, failed: None }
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
        if self.failed.is_some() {
            return None;
        }
        self.read().unwrap_or_else(|error| {
            self.failed = Some(error);
            None
        })
    }
}
