//! Reads all buckets of etcd's database other than `key`: leases, alarms, users, members and metadata.

use super::buckets::Entries;
use super::limits::SMALL_BUCKETS_BYTES_MAX;
use super::members::Members;
use anyhow::{Context, Result, ensure};
use mechi_core::types::Index;
use mechi_etcd::database::{Bucket, Database, Seen};
use mechi_etcd::schema::{self, auth, meta};
use mechi_proto::etcdserverpb::AlarmMember;
use mechi_proto::mechipb::{AuthState, AuthUser, Lease, StateMeta};
use mechi_proto::{authpb, etcdfilepb};
use prost::Message;
use std::collections::BTreeMap;

/// All buckets except that of the keys. Together they are small, so they are kept in memory.
pub(super) struct SmallBuckets {
    by_name: BTreeMap<Vec<u8>, Entries>,
}

impl SmallBuckets {
    pub(super) fn read(database: &Database, buckets: BTreeMap<Vec<u8>, Bucket>, seen: &mut Seen) -> Result<Self> {
        let mut by_name = BTreeMap::new();
        let mut bytes = 0;

        for (name, bucket) in buckets {
            let mut cursor = database.entries(&bucket);
            let mut entries = Vec::new();
            while let Some(entry) = cursor.next(seen)? {
                bytes += entry.key.len() + entry.value.len();
                ensure!(
                    bytes <= SMALL_BUCKETS_BYTES_MAX,
                    "it has more than {SMALL_BUCKETS_BYTES_MAX} bytes beside its keys"
                );
                entries.push((entry.key.to_vec(), entry.value.to_vec()));
            }
            by_name.insert(name, entries);
        }
        Ok(Self { by_name })
    }

    /// Decodes all state except keys and members. Every lease is recorded as granted at `grant_index`.
    pub(super) fn state(&self, grant_index: Index) -> Result<StateMeta> {
        let mut leases = Vec::new();
        for lease in self.decode::<etcdfilepb::Lease>(schema::LEASE)? {
            leases.push(Lease { id: lease.id, ttl: lease.ttl, remaining_ttl: lease.remaining_ttl, grant_index });
        }

        // Treat a scheduled compaction as finished, because etcd would finish it at its next start.
        let compact_revision = self.compaction(meta::COMPACTION)?.max(self.compaction(meta::FINISHED_COMPACTION)?);

        let alarms = self.entries(schema::ALARM).map(|(key, _)| AlarmMember::decode(key));
        let alarms = alarms.collect::<Result<_, _>>().context("bucket alarm")?;

        Ok(StateMeta { compact_revision, leases, alarms, auth: self.auth()?, ..StateMeta::default() })
    }

    /// The revision of a compaction in the bucket `meta`; -1 if it is not there.
    fn compaction(&self, key: &[u8]) -> Result<i64> {
        let Some(value) = self.get(schema::META, key) else { return Ok(-1) };
        let revision = schema::Revision::decode(value).context("the revision of its compaction")?;
        Ok(revision.main)
    }

    /// The users and roles; `None` if there never were any.
    fn auth(&self) -> Result<Option<AuthState>> {
        let revision = self.number(schema::AUTH, auth::REVISION)?;
        let users = self.decode::<authpb::User>(schema::AUTH_USERS)?;
        let roles = self.decode(schema::AUTH_ROLES)?;

        // The revision is 1 until the first user or role.
        if revision <= 1 {
            return Ok(None);
        }
        Ok(Some(AuthState {
            enabled: self.get(schema::AUTH, auth::ENABLED) == Some(&[1]),
            revision,
            users: users.into_iter().map(|user| AuthUser { user: Some(user), since: 0 }).collect(),
            roles,
        }))
    }

    pub(super) fn members(&self) -> Result<Members> {
        let listed = self.entries(schema::MEMBERS).map(|(_, member)| member);
        let removed = self.entries(schema::MEMBERS_REMOVED).map(|(id, _)| id);
        Members::decode(listed, removed)
    }

    /// Decodes all values of a bucket.
    pub(super) fn decode<M: Message + Default>(&self, bucket: &[u8]) -> Result<Vec<M>> {
        let mut messages = Vec::new();
        for (_, value) in self.entries(bucket) {
            messages.push(M::decode(value).with_context(|| format!("bucket {}", String::from_utf8_lossy(bucket)))?);
        }
        Ok(messages)
    }

    /// The number under a key; 0 if it is not there.
    pub(super) fn number(&self, bucket: &[u8], key: &[u8]) -> Result<u64> {
        self.get(bucket, key).map_or(Ok(0), decode_number)
    }

    pub(super) fn get(&self, bucket: &[u8], key: &[u8]) -> Option<&[u8]> {
        self.entries(bucket).find(|(found, _)| *found == key).map(|(_, value)| value)
    }

    /// The keys and values of a bucket; none if it is missing.
    fn entries(&self, bucket: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.by_name.get(bucket).into_iter().flatten().map(|(key, value)| (&key[..], &value[..]))
    }
}

/// Decodes a number as etcd stores it: in eight bytes, big-endian.
pub(super) fn decode_number(value: &[u8]) -> Result<u64> {
    let bytes = value.try_into().ok().with_context(|| format!("a number of {} bytes", value.len()))?;
    Ok(u64::from_be_bytes(bytes))
}
