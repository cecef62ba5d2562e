//! Compares the voters' *items*, that is, their data other than keys: users, roles, leases and alarms.
//!
//! These items cannot be read at a fixed revision, so a concurrent change by a client may look like a difference
//! between members. An item is therefore reported only if it differs in every attempt.

use super::Voter;
use crate::finding::{Check, Finding};
use crate::limits::MIGRATE_HASH_ATTEMPTS_MAX;
use crate::quoting::shown;
use mechi_client::{Error, Kind};
use std::collections::{BTreeMap, BTreeSet};

const CHECK: Check = Check::Items;

/// One member's items. Maps each item's name to its contents, such as a user's roles or a role's permissions.
type Items = BTreeMap<String, BTreeSet<String>>;

/// Compares the items of two or more voters that run etcd.
pub(super) async fn check(voters: &[Voter<'_>]) -> Finding {
    match difference(voters).await {
        Ok(None) => Finding::pass("cluster", CHECK, "the voters have the same users, roles, leases and alarms"),
        Ok(Some(reason)) => {
            let fix = "ask each member alone, as with `user list` or `lease list`; remove the member that is wrong \
                       under etcd, and add it again with an empty directory";
            Finding::fail("cluster", CHECK, reason, fix)
        }
        Err(why) => {
            Finding::fail("cluster", CHECK, format!("they cannot be compared: {why}"), "run this again, as root")
        }
    }
}

/// Describes one example of the items that differ in all attempts. The text gives the number of such items, and groups
/// the voters by their value for the example.
async fn difference(voters: &[Voter<'_>]) -> Result<Option<String>, String> {
    let mut items_by_voter = read_all(voters).await?;
    let mut differing: BTreeSet<String> = items_by_voter.iter().flat_map(BTreeMap::keys).cloned().collect();
    for attempt in 1..=MIGRATE_HASH_ATTEMPTS_MAX {
        differing.retain(|item| items_by_voter.iter().any(|items| items.get(item) != items_by_voter[0].get(item)));
        if differing.is_empty() || attempt == MIGRATE_HASH_ATTEMPTS_MAX {
            break;
        }
        items_by_voter = read_all(voters).await?;
    }

    let Some(item) = differing.last() else { return Ok(None) };
    let mut groups = BTreeMap::<_, Vec<&str>>::new();
    for (voter, items) in voters.iter().zip(&items_by_voter) {
        groups.entry(items.get(item)).or_default().push(&voter.name);
    }
    let groups: Vec<_> = groups.values().map(|names| names.join(", ")).collect();
    Ok(Some(format!("{item} differs, of {} items that do: {}", differing.len(), groups.join(" against "))))
}

async fn read_all(voters: &[Voter<'_>]) -> Result<Vec<Items>, String> {
    let mut items_by_voter = Vec::new();
    for voter in voters {
        voter.catch_up().await?;
        items_by_voter.push(read(voter).await.map_err(|error| voter.error_message(&error))?);
    }
    Ok(items_by_voter)
}

async fn read(voter: &Voter<'_>) -> Result<Items, Error> {
    let client = &voter.session.client;
    let mut items = Items::new();

    for lease in client.leases().await?.leases {
        items.insert(format!("the lease {:016x}", lease.id), BTreeSet::new());
    }
    for alarm in client.alarms().await?.alarms {
        items.insert(format!("the alarm {} of {:x}", alarm.alarm().as_str_name(), alarm.member_id), BTreeSet::new());
    }

    match client.auth_status().await {
        Ok(status) => {
            let value = format!("{} {}", status.enabled, status.auth_revision);
            items.insert("the auth revision".into(), BTreeSet::from([value]));
        }
        // etcd 3.4 does not implement this call.
        Err(error) if error.kind() == Kind::Unimplemented => {}
        Err(error) => return Err(error),
    }
    for user in client.user_list().await?.users {
        let name = format!("the user {}", shown(user.as_bytes()));
        items.insert(name, client.user_get(user).await?.roles.into_iter().collect());
    }
    for role in client.role_list().await?.roles {
        let name = format!("the role {}", shown(role.as_bytes()));
        let permissions = client.role_get(role).await?.perm;
        items.insert(name, permissions.iter().map(|permission| format!("{permission:?}")).collect());
    }
    Ok(items)
}
