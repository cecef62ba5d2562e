//! Versioning of the stored data. The format number is stored in the *format key*, so that a program can refuse data
//! that it does not understand.
//!
//! | format | where objects are | uids |
//! | --- | --- | --- |
//! | 1 | `/registry/`, which Kubernetes uses, too; there is no format key | computed from cluster, key and revision |
//! | 2 | `/mechi-control/` | stored with the objects |

use crate::keys::FORMAT;
use crate::kv::{Error, Guard, Kv, Outcome, Txn, get};
use crate::limits::TRIES_MAX;
use crate::migrate::first_format;
use serde_json::{Value, json};

/// The format that this version reads and writes.
pub const VERSION: u64 = 2;

/// This program's version.
const PROGRAM_VERSION: &str = env!("CARGO_PKG_VERSION");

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

/// Checks a store like [`check`], and writes the format key if there is none.
///
/// # Errors
///
/// Fails as [`check`] does. A store that is refused stays unchanged.
pub async fn claim<K: Kv>(kv: &K) -> Result<(), Refusal> {
    for _ in 0..TRIES_MAX {
        check(kv).await?;
        if get(kv, FORMAT).await?.is_some() {
            return Ok(());
        }

        let txn = Txn::new().guard(Guard::Absent { key: FORMAT.into() }).put(FORMAT, marker(false));
        match kv.txn(&txn).await {
            Ok(Outcome::Committed(_)) => return Ok(()),
            // Another replica claimed the store concurrently, or the response was lost. Check again.
            Ok(Outcome::Refused { .. }) | Err(Error::Unknown(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(Error::Unavailable("the format key changes each time it is looked at".to_owned()).into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::{Local, Range};

    #[tokio::test]
    async fn an_empty_store_gets_only_the_format_key() {
        let kv = Local::new(7);
        assert_eq!(claim(&kv).await, Ok(()));
        let revision = kv.with(|store| store.revision());
        assert_eq!(claim(&kv).await, Ok(()), "by the second replica");
        assert_eq!(kv.with(|store| store.revision()), revision, "nothing is written again");

        let all = Range { key: "/".into(), end: "0".into(), limit: 0, revision: 0 };
        let items = kv.range(all).await.expect("a page").items;
        assert_eq!(items.iter().map(|item| &item.key).collect::<Vec<_>>(), [FORMAT]);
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
