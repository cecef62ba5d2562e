//! Versioning of the stored data. The format number is stored in the *format key*, so that a program can refuse data
//! that it does not understand.
//!
//! | format | where objects are | uids |
//! | --- | --- | --- |
//! | 1 | `/registry/`, which Kubernetes uses, too; there is no format key | computed from cluster, key and revision |
//! | 2 | `/mechi-control/` | stored with the objects |
//!
//! Programs that know only format 1 do not read the format key, so they have to be stopped in another way: [`claim`]
//! occupies their two election keys. It attaches no lease, so the keys never expire and no old replica becomes leader.

use crate::keys::{FORMAT, election};
use crate::kv::{Error, Guard, Kv, Outcome, Txn, get};
use crate::limits::TRIES_MAX;
use crate::migrate::first_format;
use serde_json::{Value, json};

/// The format that this version reads and writes.
pub const VERSION: u64 = 2;

/// This program's version.
const PROGRAM_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The components with an election.
pub(crate) const COMPONENTS: [&str; 2] = ["controllers", "scheduler"];

/// The value that we write to the election keys of format 1. It explains to a user why there is no leader.
pub(crate) const NOTICE: &str =
    "no replica of this version: a newer mechi-control keeps its data under /mechi-control/";

/// Why this version does not use a store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// A newer version wrote the data.
    #[error(
        "the control plane's data has format {format}, written by mechi-control {by}, and this is mechi-control \
         {PROGRAM_VERSION}, which reads formats up to {VERSION}: use mechi-control {by} or a newer one"
    )]
    Newer {
        /// The data's format.
        format: u64,
        /// The version that wrote it.
        by: String,
    },
    /// The format key has an invalid value.
    #[error("the key {FORMAT} holds {0:?}, which names no format")]
    Unknown(String),
    /// The store has objects of the first format.
    #[error(
        "the store has objects of an older mechi-control, {0} for example. Nothing was changed. `mechi-control migrate \
         --dry-run` shows what a migration does; then stop the older replicas and run `mechi-control migrate`"
    )]
    Old(String),
    /// A migration was interrupted, or is still running.
    #[error("a migration of the control plane's data has not finished: run `mechi-control migrate` again")]
    Migrating,
    /// A replica is currently the leader, and must be stopped first.
    #[error("replica {identity:?} of {whose} mechi-control leads the {component}: stop it first")]
    Leads {
        /// The component.
        component: &'static str,
        /// The replica's name.
        identity: String,
        /// The replica's version, as worded in the message: "an older" or "this".
        whose: &'static str,
    },
    /// The store returned an error.
    #[error(transparent)]
    Store(#[from] Error),
}

/// The value that this version writes into the format key.
pub(crate) fn marker(is_migrating: bool) -> String {
    let mut value = json!({"format": VERSION, "version": PROGRAM_VERSION});
    if is_migrating {
        value["migrating"] = json!(true);
    }
    value.to_string()
}

/// Whether the format key marks an unfinished migration.
#[doc(hidden)]
pub fn is_migrating(value: &[u8]) -> bool {
    serde_json::from_slice::<Value>(value).is_ok_and(|value| value["migrating"] == true)
}

/// Checks that this version can read the format that a format key names.
///
/// # Errors
///
/// Fails with [`Refusal::Newer`] or [`Refusal::Unknown`].
pub(crate) fn check_marker(value: &[u8]) -> Result<(), Refusal> {
    let unknown = || Refusal::Unknown(String::from_utf8_lossy(value).into_owned());
    let marker: Value = serde_json::from_slice(value).map_err(|_| unknown())?;

    match marker["format"].as_u64() {
        Some(VERSION) => Ok(()),
        Some(format) if format > VERSION => {
            let by = marker["version"].as_str().unwrap_or("of an unknown version").to_owned();
            Err(Refusal::Newer { format, by })
        }
        _ => Err(unknown()),
    }
}

/// Checks that a store has data of this version's format, or no data.
///
/// # Errors
///
/// Fails with any [`Refusal`] except [`Refusal::Leads`].
pub async fn check<K: Kv>(kv: &K) -> Result<(), Refusal> {
    let Some(marker) = get(kv, FORMAT).await? else {
        return match first_format::find_any_object(kv).await? {
            Some(key) => Err(Refusal::Old(key)),
            None => Ok(()),
        };
    };

    check_marker(&marker.value)?;
    if is_migrating(&marker.value) {
        return Err(Refusal::Migrating);
    }
    Ok(())
}

/// Checks a store like [`check`], writes the format key if there is none, and occupies the election keys of format 1,
/// so that no replica of an older version ever leads.
///
/// # Errors
///
/// Fails as [`check`] does, and with [`Refusal::Leads`] while a replica of an older version leads. A store that is
/// refused stays unchanged.
pub async fn claim<K: Kv>(kv: &K) -> Result<(), Refusal> {
    for _ in 0..TRIES_MAX {
        check(kv).await?;

        let mut txn = hold_old_elections(kv, Txn::new()).await?;
        if get(kv, FORMAT).await?.is_none() {
            txn = txn.guard(Guard::Absent { key: FORMAT.into() }).put(FORMAT, marker(false));
        }
        if txn.is_empty() {
            return Ok(());
        }

        match kv.txn(&txn).await {
            Ok(Outcome::Committed(_)) => return Ok(()),
            // Another replica claimed the store concurrently, or the response was lost. Check again.
            Ok(Outcome::Refused { .. }) | Err(Error::Unknown(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(Error::Unavailable("the format key changes each time it is looked at".to_owned()).into())
}

/// Adds writes that occupy each vacant election key of format 1.
///
/// # Errors
///
/// Fails with [`Refusal::Leads`] if an older version's replica is the leader.
pub(crate) async fn hold_old_elections<K: Kv>(kv: &K, mut txn: Txn) -> Result<Txn, Refusal> {
    for component in COMPONENTS {
        txn = hold(kv, txn, component, first_format::election(component), "an older", NOTICE).await?;
    }
    Ok(txn)
}

/// Adds writes that occupy the current format's election keys. No replica can lead until the keys are deleted.
///
/// # Errors
///
/// Fails with [`Refusal::Leads`] if a replica is the leader.
pub(crate) async fn hold_elections<K: Kv>(kv: &K, mut txn: Txn) -> Result<Txn, Refusal> {
    for component in COMPONENTS {
        txn = hold(kv, txn, component, election(component), "this", "mechi-control migrate").await?;
    }
    Ok(txn)
}

/// Adds a write that occupies an election key, without a lease. If a replica holds the key, this fails with
/// [`Refusal::Leads`], which includes `whose` to describe the replica's version.
async fn hold<K: Kv>(
    kv: &K,
    txn: Txn,
    component: &'static str,
    key: String,
    whose: &'static str,
    value: &'static str,
) -> Result<Txn, Refusal> {
    match get(kv, &key).await? {
        // A replica's key has a lease; a key without one was written by this function.
        Some(stored) if stored.lease != 0 => {
            let identity = String::from_utf8_lossy(&stored.value).into_owned();
            Err(Refusal::Leads { component, identity, whose })
        }
        Some(_) => Ok(txn),
        None => Ok(txn.guard(Guard::Absent { key: key.clone().into() }).put(key, value)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{KeyValue, Local};
    use std::time::Duration;

    fn stored(kv: &Local, key: &str) -> Option<KeyValue> {
        kv.with(|store| store.get(key.as_bytes()).cloned())
    }

    #[tokio::test]
    async fn an_empty_store_gets_the_format_key_and_excludes_old_replicas() {
        let kv = Local::new(7);
        assert_eq!(claim(&kv).await, Ok(()));
        let revision = kv.with(|store| store.revision());
        assert_eq!(claim(&kv).await, Ok(()), "by the second replica");
        assert_eq!(kv.with(|store| store.revision()), revision, "nothing is written again");
        for component in ["scheduler", "controllers"] {
            // This is how a replica of an older version becomes the leader.
            let key = format!("/registry/_coord/election/{component}");
            let lease = kv.grant(Duration::from_secs(3)).await.expect("a lease");
            let campaign = Txn::new().guard(Guard::Absent { key: key.clone().into() }).put_leased(key, "old", lease);
            assert!(matches!(kv.txn(&campaign).await, Ok(Outcome::Refused { .. })));
        }
    }

    #[tokio::test]
    async fn a_replica_writes_nothing_while_an_older_version_leads() {
        let kv = Local::new(7);
        let lease = kv.grant(Duration::from_secs(60)).await.expect("a lease");
        let key = "/registry/_coord/election/scheduler";
        kv.txn(&Txn::new().put_leased(key, "old-1", lease)).await.expect("written");
        let revision = kv.with(|store| store.revision());
        let refused = claim(&kv).await.expect_err("an older replica leads");
        assert_eq!(
            refused.to_string(),
            "replica \"old-1\" of an older mechi-control leads the scheduler: stop it first"
        );
        assert_eq!(kv.with(|store| store.revision()), revision);
        kv.revoke(lease).await.expect("it stops");
        assert_eq!(claim(&kv).await, Ok(()));
        assert_eq!(stored(&kv, key).map(|stored| stored.lease), Some(0));
    }

    #[tokio::test]
    async fn a_newer_format_is_refused_with_both_versions() {
        let kv = Local::new(7);
        kv.txn(&Txn::new().put(FORMAT, r#"{"format": 3, "version": "9.1.0", "new": []}"#)).await.expect("written");
        for refused in [check(&kv).await, claim(&kv).await] {
            assert_eq!(
                refused.expect_err("it is newer").to_string(),
                format!(
                    "the control plane's data has format 3, written by mechi-control 9.1.0, and this is mechi-control \
                     {PROGRAM_VERSION}, which reads formats up to 2: use mechi-control 9.1.0 or a newer one"
                )
            );
        }
        for value in ["", "2", "{}", r#"{"format": 1}"#, r#"{"format": "two"}"#] {
            kv.txn(&Txn::new().put(FORMAT, value)).await.expect("written");
            assert_eq!(check(&kv).await, Err(Refusal::Unknown(value.to_owned())));
        }
    }
}
