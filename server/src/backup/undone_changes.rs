//! What a restore of an earlier moment undoes besides keys: users, roles, authentication, quota rules and leases.

use super::chain::Backup;
use super::proof;
use super::replay::{Budget, Replay};
use super::restore::with_relisting;
use super::target::Target;
use anyhow::Result;
use mechi_core::quota::pattern;
use mechi_proto::authpb::{Role, User};
use mechi_proto::mechipb::{AuthState, StateMeta};
use mechi_text::quote::quote;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// Computes the state at the end of a backup, without keys and values. This needs the manifest and the changes, but no
/// chunks.
pub fn last_state(target: &Target, backup: &Backup, scratch: &Path) -> Result<StateMeta> {
    let manifest = proof::read_manifest(target, backup)?;
    let mut replay = Replay::without_keys(&Budget::unbounded(scratch), manifest)?;

    with_relisting(target, backup, |backup| {
        for read in backup.read_entries(target, &backup.changes) {
            let (_, entries) = read?;
            replay.apply_without_keys(&entries)?;
        }
        Ok(())
    })?;
    Ok(replay.outcome().meta)
}

/// A line for each difference between the `restored` state and a `later` one.
pub fn lines(restored: &StateMeta, later: &StateMeta) -> Vec<String> {
    let restored_auth = restored.auth.clone().unwrap_or_default();
    let later_auth = later.auth.clone().unwrap_or_default();

    let mut lines = Vec::new();
    match (restored_auth.enabled, later_auth.enabled) {
        (false, true) => lines.push("AUTHENTICATION IS OFF; it was enabled later".to_owned()),
        (true, false) => lines.push("authentication is on; it was disabled later".to_owned()),
        _ => {}
    }

    lines.extend(differences("user", &users(&restored_auth), &users(&later_auth), changed_parts));
    lines.extend(differences("role", &roles(&restored_auth), &roles(&later_auth), |_, _| "permissions"));

    let restored_rules = restored.quota_rules.iter().map(|rule| (pattern(rule), rule)).collect();
    let later_rules = later.quota_rules.iter().map(|rule| (pattern(rule), rule)).collect();
    lines.extend(differences("quota rule", &restored_rules, &later_rules, |_, _| "limits"));

    if let Some(line) = lease_differences(restored, later) {
        lines.push(line);
    }
    lines
}

/// The users, by their quoted names.
fn users(auth: &AuthState) -> BTreeMap<String, User> {
    auth.users.iter().filter_map(|record| record.user.clone()).map(|user| (quote(&user.name), user)).collect()
}

/// The roles, by their quoted names.
fn roles(auth: &AuthState) -> BTreeMap<String, Role> {
    auth.roles.iter().map(|role| (quote(&role.name), role.clone())).collect()
}

/// Names the parts in which two versions of a user differ.
fn changed_parts(restored: &User, later: &User) -> &'static str {
    let has_same_password = restored.password == later.password;
    let has_same_roles = restored.roles == later.roles;
    match (has_same_password, has_same_roles) {
        (false, true) => "password",
        (true, false) => "roles",
        _ => "password and roles",
    }
}

/// A line for each item of one `kind` that differs. `changed` names the parts in which two versions differ.
fn differences<T: PartialEq>(
    kind: &str,
    restored: &BTreeMap<String, T>,
    later: &BTreeMap<String, T>,
    changed: impl Fn(&T, &T) -> &'static str,
) -> Vec<String> {
    let names: BTreeSet<&String> = restored.keys().chain(later.keys()).collect();

    let mut lines = Vec::new();
    for name in names {
        let line = match (restored.get(name), later.get(name)) {
            (Some(old), Some(new)) if old == new => continue,
            (Some(old), Some(new)) => format!("{kind} {name} has its earlier {}", changed(old, new)),
            (Some(_), None) => format!("{kind} {name} is back; it was deleted later"),
            (None, _) => format!("{kind} {name} is gone; it was added later"),
        };
        lines.push(line);
    }
    lines
}

/// One line that counts the leases which differ, if any do.
fn lease_differences(restored: &StateMeta, later: &StateMeta) -> Option<String> {
    // An id can be granted again, so the index of the grant is part of a lease's identity.
    let grants =
        |meta: &StateMeta| -> BTreeSet<_> { meta.leases.iter().map(|lease| (lease.id, lease.grant_index)).collect() };
    let restored_grants = grants(restored);
    let later_grants = grants(later);
    if restored_grants == later_grants {
        return None;
    }

    let back = restored_grants.difference(&later_grants).count();
    let gone = later_grants.difference(&restored_grants).count();
    Some(format!("leases: {back} that ended later are back, {gone} that were granted later are gone"))
}
