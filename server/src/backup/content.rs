//! Reads etcd's database as the state of a member.
//!
//! The keys are read twice: first without their values, to check them and to find what a compaction has freed, then for the new
//! snapshot. So the memory that this needs is that of the key index.

use anyhow::{Context, Result, bail, ensure};
use mechi_core::feature;
use mechi_core::limits::SNAPSHOT_CHUNK_BYTES;
use mechi_core::mvcc::Mvcc;
use mechi_core::record::Record;
use mechi_core::store::block;
use mechi_core::types::{Index, Revision};
use mechi_etcd::database::{Bucket, Database, Entries, Seen};
use mechi_etcd::schema::{self, auth, meta};
use mechi_proto::etcdserverpb::{AlarmMember, Member};
use mechi_proto::mechipb::{AuthState, AuthUser, ConfState, Lease, StateMeta};
use mechi_proto::{authpb, etcdfilepb};
use prost::Message;
use std::collections::BTreeMap;

/// Everything in a database.
pub struct Content {
    /// The state beside keys and values.
    pub state: StateMeta,
    database: Database,
    keys: Bucket,
    index: Mvcc,
}

impl Content {
    /// Reads and checks a database for a cluster of these members, whose id is still to be set. The newest revision is
    /// raised by `bump`, and all older ones are compacted then: clients that know later revisions than a backup must
    /// read everything again.
    ///
    /// - Errors: the database holds data that no etcd could have written.
    pub fn read(database: Database, members: Vec<Member>, bump: i64) -> Result<Self> {
        let mut seen = Seen::default();
        let mut buckets: BTreeMap<_, _> = database.buckets(&mut seen)?.into_iter().collect();
        let keys = buckets.remove(schema::KEY).context("it has no bucket `key`: it is no database of etcd")?;
        let mut small = BTreeMap::new();
        for (name, bucket) in buckets {
            let (mut entries, mut content) = (database.entries(&bucket), Vec::new());
            while let Some(entry) = entries.next(&mut seen)? {
                content.push((entry.key.to_vec(), entry.value.to_vec()));
            }
            small.insert(name, content);
        }
        let small = Small(small);
        let mut state = small.state()?;
        // A compaction may have removed the newest revision.
        let newest = database.last_key(&keys)?.as_deref().and_then(schema::Revision::decode);
        state.revision = newest.map_or(1, |newest| newest.main).max(state.compact_revision).max(1);
        if bump > 0 {
            state.revision = state.revision.checked_add(bump).context("--bump-revision is too high")?;
            state.compact_revision = state.revision;
        }
        let mut changes = Changes::new(&database, &keys, seen);
        let records = changes.by_ref().map(|entry| (entry, false));
        let restored = Mvcc::restore(state.revision, state.compact_revision, records);
        // Report a read error first: to the restore it looked like the end of the changes.
        changes.failed.map_or(Ok(()), Err)?;
        let index = restored.context("it is damaged")?;
        state.content_sum = index.content_sum();
        state.feature_level = feature::LEVEL;
        let voters = members.iter().map(|member| member.id).collect();
        state.conf_state = Some(ConfState { voters, ..ConfState::default() });
        state.members = members;
        Ok(Self { state, database, keys, index })
    }

    /// The number of keys that exist.
    pub fn live_keys(&self) -> u64 {
        self.index.live_keys()
    }

    /// Passes all changes that are not compacted to `add`, in the order of their revisions, a few at a time.
    pub fn changes(&self, mut add: impl FnMut(Vec<block::Entry>) -> Result<()>) -> Result<()> {
        let mut changes = Changes::new(&self.database, &self.keys, Seen::default());
        let (mut some, mut bytes) = (Vec::new(), 0);
        for entry in changes.by_ref().filter(|entry| self.index.holds(entry.record.key(), entry.revision)) {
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

/// The index of the last request in a database; 0 in an empty one.
pub(super) fn index(database: &Database) -> Result<Index> {
    let mut seen = Seen::default();
    let buckets = database.buckets(&mut seen)?;
    let facts = buckets.iter().find(|(name, _)| name == schema::META).context("it has no bucket `meta`")?;
    let mut entries = database.entries(&facts.1);
    while let Some(entry) = entries.next(&mut seen)? {
        if entry.key == meta::INDEX {
            return number(entry.value);
        }
    }
    Ok(0)
}

/// The keys and values of a bucket.
type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

/// All buckets except the key bucket, by name; together they are small.
struct Small(BTreeMap<Vec<u8>, Pairs>);

impl Small {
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

    /// The state beside keys and members.
    fn state(&self) -> Result<StateMeta> {
        let fact = |name| self.get(schema::META, name).map(number).transpose();
        // An empty database has neither; no entry has the index or term 0.
        let applied_index = fact(meta::INDEX)?.unwrap_or(0).max(1);
        let compaction = |name| -> Result<i64> {
            let Some(value) = self.get(schema::META, name) else { return Ok(-1) };
            Ok(schema::Revision::decode(value).context("the revision of its compaction")?.main)
        };
        let leases = self.decode::<etcdfilepb::Lease>(schema::LEASE)?.into_iter().map(|lease| Lease {
            id: lease.id,
            ttl: lease.ttl,
            remaining_ttl: lease.remaining_ttl,
            grant_index: applied_index,
        });
        let alarms = self.entries(schema::ALARM).map(|(alarm, _)| AlarmMember::decode(alarm));
        Ok(StateMeta {
            applied_index,
            applied_term: fact(meta::TERM)?.unwrap_or(0).max(1),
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
    fn new(database: &'a Database, keys: &Bucket, seen: Seen) -> Self {
        Self { entries: database.entries(keys), seen, failed: None }
    }

    fn read(&mut self) -> Result<Option<block::Entry>> {
        let Some(entry) = self.entries.next(&mut self.seen)? else { return Ok(None) };
        let Some(schema::Revision { main, sub, tombstone }) = schema::Revision::decode(entry.key) else {
            bail!("{:?} is no revision", entry.key)
        };
        let sub = u32::try_from(sub).with_context(|| format!("revision {main} has a change {sub}"))?;
        ensure!(main > 0, "there is no revision {main}");
        Ok(Some(block::Entry::new(Revision::new(main, sub), tombstone, Record::from_wire(entry.value))))
    }
}

impl Iterator for Changes<'_> {
    type Item = block::Entry;

    fn next(&mut self) -> Option<block::Entry> {
        if self.failed.is_some() {
            return None;
        }
        self.read().unwrap_or_else(|error| {
            self.failed = Some(error);
            None
        })
    }
}
