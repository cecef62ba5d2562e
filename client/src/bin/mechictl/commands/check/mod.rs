//! `check perf` and `check datascale`: measure a cluster's throughput and memory under a known load.

mod datascale;
mod load;
mod memory;
mod perf;

use super::bar;
use crate::exit::{BAD_FEATURE, ERROR, Exit};
use crate::output::say;
use crate::session::Session;
use mechi_client::{Client, Delete, Get};
use mechi_text::quote::quote;
use std::time::Duration;

pub(super) use datascale::run as datascale;
pub(super) use perf::run as perf;

/// The timeout for cleaning up.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// The value of `--load`.
#[derive(Clone, Copy)]
enum Size {
    Small,
    Medium,
    Large,
    ExtraLarge,
}

impl Size {
    fn parse(given: &str) -> Result<Self, Exit> {
        match given {
            "s" | "small" => Ok(Self::Small),
            "m" | "medium" => Ok(Self::Medium),
            "l" | "large" => Ok(Self::Large),
            "xl" | "xLarge" => Ok(Self::ExtraLarge),
            other => Err(Exit::new(BAD_FEATURE, format!("unknown load option {other}"))),
        }
    }
}

/// Whether a prefix has keys. A check must not use such a prefix, since its cleanup deletes every key with the prefix.
async fn has_keys(session: &Session, prefix: &[u8]) -> Result<bool, Exit> {
    let response = session
        .ask_or_exit(session.client_with_given_timeout().get_with(Get::prefix(prefix.to_vec()).limit(1)))
        .await?;
    Ok(!response.kvs.is_empty())
}

/// Deletes the written keys. Returns the revision.
async fn delete(client: &Client, prefix: &[u8]) -> Result<i64, mechi_client::Error> {
    let client = client.with_timeout(CLEANUP_TIMEOUT);
    let response = client.delete_with(Delete::prefix(prefix.to_owned())).await?;
    Ok(response.header.map_or(0, |header| header.revision))
}

async fn compact(session: &Session, revision: i64) -> Result<(), Exit> {
    say!("Compacting with revision {revision}");
    session.ask_or_exit(session.client.with_timeout(CLEANUP_TIMEOUT).compact_physical(revision)).await?;
    say!("Compacted with revision {revision}");
    Ok(())
}

async fn defragment(session: &Session) -> Result<(), Exit> {
    for endpoint in session.client.endpoints() {
        let name = quote(endpoint.as_bytes());
        say!("Defragmenting {name}");
        let member = session.at(endpoint)?;
        member.ask_or_exit(member.client.with_timeout(CLEANUP_TIMEOUT).defragment()).await?;
        say!("Defragmented {name}");
    }
    Ok(())
}

/// Prints the requests' errors, and fails if there are any.
fn say_errors(stats: &load::Stats) -> Result<(), Exit> {
    if stats.errors.is_empty() {
        return Ok(());
    }
    say!("FAIL: too many errors");
    for (error, count) in &stats.errors {
        say!("FAIL: ERROR({error}) -> {count}");
    }
    Err(Exit::silent(ERROR))
}
