//! Checks that all voters store the same keys, by comparing their HashKV at a common revision.

use super::Voter;
use crate::finding::{Check, Finding};
use crate::limits::MIGRATE_HASH_ATTEMPTS_MAX;
use mechi_client::Kind;
use mechi_client::pb::HashKvResponse;
use std::collections::{BTreeMap, BTreeSet};

const CHECK: Check = Check::Data;

/// The hashes of the voters at one revision.
struct Compared {
    revision: i64,
    /// The names of the members with each hash; `None` for those that lack the revision.
    groups: BTreeMap<Option<u32>, Vec<String>>,
}

/// Compares the keys of two or more voters that run etcd.
pub(super) async fn check(voters: &[Voter<'_>]) -> Finding {
    let mut compared = compare(voters).await;
    for _ in 1..MIGRATE_HASH_ATTEMPTS_MAX {
        // Retry unless the hashes agree, since a write or a compaction may have happened between two members'
        // responses.
        if compared.as_ref().is_ok_and(|compared| compared.groups.len() == 1) {
            break;
        }
        compared = compare(voters).await;
    }

    let versions: BTreeSet<_> = voters.iter().map(|voter| &voter.answer.status.version).collect();
    match compared {
        Ok(Compared { revision, groups }) if groups.len() == 1 => {
            Finding::pass("cluster", CHECK, format!("the voters have the same keys at revision {revision}"))
        }
        Ok(Compared { revision, groups }) => {
            let groups: Vec<_> = groups.values().map(|names| names.join(", ")).collect();
            let reason = format!("HashKV differs at revision {revision}: {}", groups.join(" against "));
            let fix = match versions.len() {
                1 => {
                    "compare their keys with `get --consistency=s`; remove the member that is wrong under etcd, and \
                     add it again with an empty directory"
                }
                _ => "versions of etcd hash differently: give all members one version, and run this again",
            };
            Finding::fail("cluster", CHECK, reason, fix)
        }
        Err(why) => {
            let fix = "run this again, as root. If the members' compactions still differ, compact once more";
            Finding::fail("cluster", CHECK, format!("the keys cannot be compared: {why}"), fix)
        }
    }
}

/// Hashes all voters at the newest revision that any of them has.
///
/// # Errors
///
/// A member does not respond, or the hashes cover different revisions, so that they prove nothing.
async fn compare(voters: &[Voter<'_>]) -> Result<Compared, String> {
    let mut revision = 0;
    for voter in voters {
        revision = revision.max(voter.catch_up().await?);
    }

    let mut groups = BTreeMap::<_, Vec<_>>::new();
    let mut compactions = BTreeSet::new();
    for voter in voters {
        let hashed = hash_at(voter, revision).await?;
        groups.entry(hashed.as_ref().map(|hashed| hashed.hash)).or_default().push(voter.name.clone());
        if let Some(hashed) = hashed {
            compactions.insert(hashed.compact_revision);
        }
    }

    if compactions.len() > 1 {
        return Err(format!("the members have compacted at the different revisions {compactions:?}"));
    }
    Ok(Compared { revision, groups })
}

/// A member's hash at a revision; `None` if the member lacks that revision.
async fn hash_at(voter: &Voter<'_>, revision: i64) -> Result<Option<HashKvResponse>, String> {
    // If `revision` is also the revision of its last compaction, etcd returns either an error or a cached hash that it
    // loses on restart. Asking for revision 0, the newest, avoids this. So try that first if `revision` is the member's
    // newest.
    let is_newest = voter.catch_up().await? == revision;
    let client = voter.session.client_without_timeout();
    if is_newest {
        let hashed = client.hash_kv(0).await.map_err(|error| voter.error_message(&error))?;
        if hashed.header.unwrap_or_default().revision == revision {
            return Ok(Some(hashed));
        }
    }

    match client.hash_kv(revision).await {
        Ok(hashed) => Ok(Some(hashed)),
        Err(error) if error.kind() == Kind::FutureRevision => Ok(None),
        Err(error) => Err(voter.error_message(&error)),
    }
}
