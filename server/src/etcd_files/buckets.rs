//! Encodes all state other than keys and values (leases, alarms, users, members) as buckets of etcd's database.

use super::members;
use mechi_etcd::schema::{self, Revision, auth, meta};
use mechi_proto::etcdfilepb;
use mechi_proto::mechipb::{AuthState, StateMeta};
use prost::Message;
use serde_json::json;

/// The keys and values of one bucket, ascending.
pub(super) type Entries = Vec<(Vec<u8>, Vec<u8>)>;

/// The oldest storage version, so that etcd 3.6 can open the database too. etcd 3.5 ignores the field.
const STORAGE_VERSION: &[u8] = b"3.6.0";

/// What etcd writes for a removed member.
const REMOVED: &[u8] = b"removed";

/// Mechi's own bucket, which holds the quota rules, keyed by their position. etcd preserves it without reading it.
pub(super) const QUOTA_RULES: &[u8] = b"quotaRules";

/// A bucket, ready to be written.
pub(super) struct Bucket {
    pub(super) name: &'static [u8],
    pub(super) entries: Entries,
}

/// Encodes all buckets but that of the keys.
pub(super) fn encode(state: &StateMeta) -> Vec<Bucket> {
    // etcd's auth revision is 1 until the first user or role is added.
    let no_auth = AuthState { revision: 1, ..AuthState::default() };
    let auth = state.auth.as_ref().unwrap_or(&no_auth);

    let mut buckets = vec![
        Bucket { name: schema::ALARM, entries: alarms(state) },
        Bucket { name: schema::AUTH, entries: auth_status(auth) },
        Bucket { name: schema::AUTH_ROLES, entries: roles(auth) },
        Bucket { name: schema::AUTH_USERS, entries: users(auth) },
        // Leave out the cluster version: an etcd that is older than the recorded version would refuse the database.
        Bucket { name: schema::CLUSTER, entries: Vec::new() },
        Bucket { name: schema::LEASE, entries: leases(state) },
        Bucket { name: schema::MEMBERS, entries: listed_members(state) },
        Bucket { name: schema::MEMBERS_REMOVED, entries: removed_members(state) },
        Bucket { name: schema::META, entries: metadata(state) },
    ];
    if !state.quota_rules.is_empty() {
        buckets.push(Bucket { name: QUOTA_RULES, entries: quota_rules(state) });
    }

    for bucket in &mut buckets {
        bucket.entries.sort_unstable();
    }
    buckets
}

fn alarms(state: &StateMeta) -> Entries {
    state.alarms.iter().map(|alarm| (alarm.encode_to_vec(), Vec::new())).collect()
}

fn auth_status(state: &AuthState) -> Entries {
    vec![
        (auth::ENABLED.to_vec(), vec![u8::from(state.enabled)]),
        (auth::REVISION.to_vec(), state.revision.to_be_bytes().to_vec()),
    ]
}

fn roles(state: &AuthState) -> Entries {
    state.roles.iter().map(|role| (role.name.to_vec(), role.encode_to_vec())).collect()
}

fn users(state: &AuthState) -> Entries {
    let records = state.users.iter().filter_map(|user| user.user.as_ref());
    records.map(|user| (user.name.to_vec(), user.encode_to_vec())).collect()
}

fn leases(state: &StateMeta) -> Entries {
    let mut entries = Vec::new();
    for lease in &state.leases {
        let stored = etcdfilepb::Lease { id: lease.id, ttl: lease.ttl, remaining_ttl: lease.remaining_ttl };
        entries.push((lease.id.to_be_bytes().to_vec(), stored.encode_to_vec()));
    }
    entries
}

fn listed_members(state: &StateMeta) -> Entries {
    // A removed member stays in `members` until it has left raft's configuration, so filter it out.
    let listed = state.members.iter().filter(|member| !state.members_removed.contains(&member.id));
    listed.map(|member| (member_key(member.id), members::encode(member, state))).collect()
}

fn removed_members(state: &StateMeta) -> Entries {
    state.members_removed.iter().map(|id| (member_key(*id), REMOVED.to_vec())).collect()
}

fn member_key(id: u64) -> Vec<u8> {
    format!("{id:x}").into_bytes()
}

fn quota_rules(state: &StateMeta) -> Entries {
    let numbered = (0_u32..).zip(&state.quota_rules);
    numbered.map(|(number, rule)| (number.to_be_bytes().to_vec(), rule.encode_to_vec())).collect()
}

/// The entries of the bucket `meta`.
fn metadata(state: &StateMeta) -> Entries {
    let conf = state.conf_state.clone().unwrap_or_default();
    let mut conf_json = json!({"voters": conf.voters, "auto_leave": false});
    if !conf.learners.is_empty() {
        conf_json["learners"] = json!(conf.learners);
    }

    let mut entries = vec![
        (meta::INDEX.to_vec(), state.applied_index.to_be_bytes().to_vec()),
        (meta::TERM.to_vec(), state.applied_term.to_be_bytes().to_vec()),
        (meta::STORAGE_VERSION.to_vec(), STORAGE_VERSION.to_vec()),
        (meta::CONF_STATE.to_vec(), conf_json.to_string().into_bytes()),
    ];
    if state.compact_revision >= 0 {
        let compaction = Revision { main: state.compact_revision, sub: 0, tombstone: false }.encode();
        entries.push((meta::COMPACTION.to_vec(), compaction.clone()));
        entries.push((meta::FINISHED_COMPACTION.to_vec(), compaction));
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_proto::etcdserverpb::Member;

    #[test]
    fn a_removed_member_that_has_not_left_yet_is_not_listed() {
        let members = [10, 11].map(|id| Member { id, ..Member::default() }).to_vec();
        let buckets = encode(&StateMeta { members, members_removed: vec![11], ..StateMeta::default() });
        let keys = |name: &[u8]| -> Vec<_> {
            let bucket = buckets.iter().find(|bucket| bucket.name == name).unwrap();
            bucket.entries.iter().map(|(key, _)| key.clone()).collect()
        };
        assert_eq!(keys(schema::MEMBERS), [b"a"]);
        assert_eq!(keys(schema::MEMBERS_REMOVED), [b"b"]);
    }
}
