//! Compares the *items* of two etcd members: their users, roles, leases and alarms.
//!
//! Unlike keys, items have no history, so they cannot be compared at a common revision. And the two logs rarely end at
//! the same entry. The member with the newer log therefore compares the current items one by one, and ignores
//! (*excuses*) any item that may have been changed by an entry after the other member's commit index.

use super::limits::{UNCOMMITTED_ITEMS_MAX, UNCOMMITTED_NAME_BYTES_MAX};
use super::requests::{LoggedStep, Step};
use anyhow::Result;
use mechi_core::types::Index;
use mechi_etcd::wal::{self, Ending};
use mechi_proto::mechipb::StateMeta;
use mechi_proto::mechipb::command::Request;
use prost::Message;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// etcd raises a short TTL to a minimum that depends on the member's election timeout, so members may store different
/// TTLs for one lease. This is the highest possible minimum, in seconds. All TTLs up to it are treated as equal.
const HIGHEST_MINIMUM_TTL: i64 = 75;

/// A piece of state, other than a key, that is compared as a unit.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Item {
    /// A user with its roles. The password is excluded, because under etcd 3.4 each member hashed it with its own salt.
    User(String),
    /// In a set of changed items, stands for all users. Deleting a role changes every user who has that role.
    AllUsers,
    /// A role with its permissions.
    Role(String),
    /// Whether authentication is enabled, and the number of changes of users and roles.
    Authentication,
    /// A lease with its TTL.
    Lease(i64),
    /// All alarms.
    Alarms,
}

/// The end of an older log.
pub struct Older<'a> {
    /// The state after its last entry.
    pub meta: &'a StateMeta,
    /// Its commit index.
    pub commit: Index,
    /// The items that its uncommitted entries may have changed.
    pub open: &'a [Item],
}

/// Returns an item in which the `own` state and an older one differ, although no log entry explains the difference.
pub fn difference(own: &StateMeta, wal_dir: &Path, older: &Older<'_>) -> Result<Option<Item>> {
    let mut differing = differing(own, older.meta);
    excuse(&mut differing, &older.open.iter().cloned().collect());
    if differing.is_empty() {
        return Ok(None);
    }

    match changed_after(wal_dir, older.commit)? {
        Some(changed) => excuse(&mut differing, &changed),
        None => {
            tracing::warn!(
                "etcd's WAL no longer reaches back to the other member's log: leases are not compared, and users and \
                 roles only if none has changed since"
            );
            let auth_revision = |meta: &StateMeta| meta.auth.as_ref().map_or(0, |auth| auth.revision);
            let has_auth_changed = auth_revision(own) > auth_revision(older.meta);
            differing.retain(|item| !has_auth_changed && !matches!(item, Item::Lease(_) | Item::Alarms));
        }
    }
    Ok(differing.pop_first())
}

/// The items that these uncommitted entries may change, truncated to the limits on what a member publishes.
pub(super) fn uncommitted_items(steps: &[LoggedStep]) -> Vec<Item> {
    let is_short = |item: &Item| match item {
        Item::User(name) | Item::Role(name) => name.len() <= UNCOMMITTED_NAME_BYTES_MAX,
        _ => true,
    };
    let items: BTreeSet<_> = steps.iter().flat_map(|logged| changed_by(&logged.step)).collect();
    items.into_iter().filter(is_short).take(UNCOMMITTED_ITEMS_MAX).collect()
}

/// The items that differ between two states, or that only one of them has.
fn differing(one: &StateMeta, other: &StateMeta) -> BTreeSet<Item> {
    let one = values(one);
    let other = values(other);
    one.keys().chain(other.keys()).filter(|item| one.get(*item) != other.get(*item)).cloned().collect()
}

/// Removes the items that were `changed` from those that differ.
fn excuse(differing: &mut BTreeSet<Item>, changed: &BTreeSet<Item>) {
    differing.retain(|item| !changed.contains(item));
    if changed.contains(&Item::AllUsers) {
        differing.retain(|item| !matches!(item, Item::User(_)));
    }
}

/// Encodes each item of a state for comparison. The encoding does not depend on the member or on etcd's release.
fn values(meta: &StateMeta) -> BTreeMap<Item, BTreeSet<Vec<u8>>> {
    let name = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
    let mut values = BTreeMap::new();

    values.insert(Item::Alarms, meta.alarms.iter().map(Message::encode_to_vec).collect());
    for lease in &meta.leases {
        let ttl = lease.ttl.max(HIGHEST_MINIMUM_TTL);
        values.insert(Item::Lease(lease.id), BTreeSet::from([ttl.to_be_bytes().to_vec()]));
    }

    let Some(auth) = &meta.auth else { return values };
    let status = [vec![u8::from(auth.enabled)], auth.revision.to_be_bytes().to_vec()];
    values.insert(Item::Authentication, BTreeSet::from(status));
    for user in auth.users.iter().filter_map(|user| user.user.as_ref()) {
        let roles = user.roles.iter().map(|role| format!("role {role}").into_bytes());
        let no_password = user.options.unwrap_or_default().no_password;
        values.insert(Item::User(name(&user.name)), roles.chain([vec![u8::from(no_password)]]).collect());
    }
    for role in &auth.roles {
        values.insert(Item::Role(name(&role.name)), role.key_permission.iter().map(Message::encode_to_vec).collect());
    }
    values
}

/// The items that the entries after `index` may have changed; `None` if the WAL no longer has all of these.
fn changed_after(wal_dir: &Path, index: Index) -> Result<Option<BTreeSet<Item>>> {
    let first = index.saturating_add(1);
    let mut changed = BTreeSet::new();

    let wal = wal::read_from(wal_dir, first, Index::MAX, Ending::AnyRecord, &mut |entry| {
        // An entry that cannot be decoded excuses nothing.
        if entry.index >= first
            && let Ok(step) = Step::decode(entry)
        {
            changed.extend(changed_by(&step));
        }
    })?;
    Ok((wal.first <= first).then_some(changed))
}

/// The items that an entry may change.
fn changed_by(step: &Step) -> Vec<Item> {
    let user = |name: &str| vec![Item::Authentication, Item::User(name.to_owned())];
    let role = |name: &str| vec![Item::Authentication, Item::Role(name.to_owned())];

    match step.request() {
        Some(Request::LeaseGrant(grant)) => vec![Item::Lease(grant.id)],
        Some(Request::LeaseRevoke(revoke)) => vec![Item::Lease(revoke.id)],
        // Action 0 (GET) only lists the alarms, although etcd logs it too.
        Some(Request::Alarm(alarm)) if alarm.action != 0 => vec![Item::Alarms],
        Some(Request::AuthEnable(_) | Request::AuthDisable(_)) => vec![Item::Authentication],
        Some(Request::UserAdd(request)) => user(&request.name),
        Some(Request::UserDelete(request)) => user(&request.name),
        Some(Request::UserChangePassword(request)) => user(&request.name),
        Some(Request::UserGrantRole(request)) => user(&request.user),
        Some(Request::UserRevokeRole(request)) => user(&request.name),
        Some(Request::RoleAdd(request)) => role(&request.name),
        Some(Request::RoleGrantPermission(request)) => role(&request.name),
        Some(Request::RoleRevokePermission(request)) => role(&request.role),
        Some(Request::RoleDelete(request)) => [role(&request.role), vec![Item::AllUsers]].concat(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_proto::authpb::{Permission, Role, User};
    use mechi_proto::etcdserverpb::AlarmMember;
    use mechi_proto::mechipb::{AuthState, AuthUser, Lease};

    fn state() -> StateMeta {
        let user = User { name: "app".into(), password: "one salt".into(), ..User::default() };
        let auth = AuthState {
            enabled: true,
            revision: 5,
            users: vec![AuthUser { user: Some(user), since: 0 }],
            roles: vec![Role { name: "reader".into(), ..Role::default() }],
        };
        StateMeta { auth: Some(auth), leases: vec![Lease { id: 7, ttl: 2, ..Lease::default() }], ..Default::default() }
    }

    fn auth(meta: &mut StateMeta) -> &mut AuthState {
        meta.auth.as_mut().unwrap()
    }

    fn user(meta: &mut StateMeta) -> &mut User {
        auth(meta).users[0].user.as_mut().unwrap()
    }

    #[track_caller]
    fn assert_differs(change: fn(&mut StateMeta), wanted: &[Item]) {
        let mut other = state();
        change(&mut other);
        assert_eq!(Vec::from_iter(differing(&state(), &other)), wanted);
    }

    #[test]
    fn each_kind_of_item_is_compared() {
        assert_differs(|meta| auth(meta).users.clear(), &[Item::User("app".into())]);
        assert_differs(|meta| user(meta).roles.push("root".into()), &[Item::User("app".into())]);
        assert_differs(
            |meta| auth(meta).roles[0].key_permission.push(Permission::default()),
            &[Item::Role("reader".into())],
        );
        assert_differs(|meta| auth(meta).enabled = false, &[Item::Authentication]);
        assert_differs(|meta| auth(meta).revision += 1, &[Item::Authentication]);
        assert_differs(|meta| meta.leases[0].ttl = 900, &[Item::Lease(7)]);
        assert_differs(|meta| meta.leases.clear(), &[Item::Lease(7)]);
        assert_differs(|meta| meta.alarms.push(AlarmMember { member_id: 1, alarm: 1 }), &[Item::Alarms]);
    }

    #[test]
    fn what_sound_members_store_differently_is_no_difference() {
        assert_differs(|meta| user(meta).password = "another salt".into(), &[]);
        assert_differs(|meta| user(meta).options = Some(Default::default()), &[]);
        assert_differs(|meta| meta.leases[0].ttl = 8, &[]);
    }
}
