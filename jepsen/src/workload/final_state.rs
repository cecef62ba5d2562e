//! The end of a run: reads the whole store through each member, waits for the watchers, and collects the hashes.
//!
//! These requests go into the histories like all others. So the checkers find a write that was lost after the last
//! ordinary read, or a member that has not converged.

use super::requests::{get_all, get_prefix, parse_number, put};
use super::{Workload, WorkloadOptions, election, lease, lock, ownership, register, set};
use crate::client::{Client, threads};
use crate::limits::CONVERGE_MAX;
use crate::recorder::Recorder;
use crate::run_files::HASHES;
use anyhow::{Context, Result, anyhow, ensure};
use mechi_checker::edn::Edn;
use mechi_checker::hash;
use mechi_checker::history::store::revision;
use mechi_checker::history::value::RegisterCall;
use mechi_harness::cluster::Address;
use mechi_proto::etcdserverpb as pb;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How long watchers may take to catch up on a busy machine.
pub(crate) const CATCH_UP_TIMEOUT: Duration = CONVERGE_MAX;

/// Longer than the workload's timeout: all faults are healed, so a slow response is worth waiting for.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Reads the final state, after healing and after [`run`](super::run) has returned.
///
/// # Errors
///
/// Fails if a member accepts no write or serves no read, or if keys outlive their leases.
pub async fn read_final_state(
    workload: Workload,
    members: &[Address],
    options: &WorkloadOptions,
    recorder: &Arc<Recorder>,
) -> Result<()> {
    let mut clients = Vec::new();
    for member in 0..members.len() {
        let thread = threads::FIRST_FINAL_READER + member as u64;
        let client = Client::new(thread, members, Some(member), recorder, options.seed ^ thread)?;
        clients.push(client.with_timeout(REQUEST_TIMEOUT));
    }

    // These are the last writes of the run: one through each member, and the expiries of all leases.
    for client in &mut clients {
        retry("a write", async || client.put(put("healed", recorder.now_ns().to_string())).await.ok()).await?;
    }
    if let Some(prefix) = prefix_of_leased_keys(workload) {
        wait_until_empty(&mut clients[0], &prefix).await?;
    }
    recorder.record_last_write();
    recorder.watchers.drain();
    let catch_up_deadline = Instant::now() + CATCH_UP_TIMEOUT;

    let mut final_revision = 0;
    for client in &mut clients {
        final_revision = final_revision.max(read_store(client).await?);
        read_as_workload(client, workload).await?;
    }

    // The watch checker reports the watchers that miss the deadline.
    while Instant::now() < catch_up_deadline && !recorder.watchers.have_reached(final_revision) {
        tokio::time::sleep(RETRY_PAUSE).await;
    }

    let lines: String = collect_hashes(members).await.iter().map(|answer| format!("{}\n", hash_line(answer))).collect();
    std::fs::write(recorder.dir().join(HASHES), lines).context("write the hashes")?;

    // A run is valid only if its last request succeeds.
    read_store(&mut clients[0]).await?;
    read_as_workload(&mut clients[0], workload).await
}

fn prefix_of_leased_keys(workload: Workload) -> Option<String> {
    match workload {
        Workload::Lease => Some(lease::PREFIX.to_owned()),
        Workload::Lock | Workload::LockFenced => Some(ownership::prefix(lock::NAME)),
        Workload::Election => Some(ownership::prefix(election::NAME)),
        _ => None,
    }
}

async fn wait_until_empty(client: &mut Client, prefix: &str) -> Result<()> {
    let read_empty = async || client.range(get_prefix(prefix)).await.ok().filter(|found| found.kvs.is_empty());
    retry("the expiry of all leases (L2)", read_empty).await?;
    Ok(())
}

/// Repeats an attempt until it returns something, for at most [`CONVERGE_MAX`].
async fn retry<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> Result<T> {
    let start = Instant::now();
    loop {
        if let Some(result) = attempt().await {
            return Ok(result);
        }
        ensure!(start.elapsed() < CONVERGE_MAX, "{what} does not succeed within {CONVERGE_MAX:?} after healing");
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Reads the whole store, first serializably and then linearizably. Returns the revision.
async fn read_store(client: &mut Client) -> Result<i64> {
    let read_twice = async || {
        client.range(pb::RangeRequest { serializable: true, ..get_all() }).await.ok()?;
        client.range(get_all()).await.ok()
    };
    let response = retry("a read", read_twice).await?;
    Ok(revision(&response.header))
}

/// Reads the final state with the workload's own operations, so that the workload's checker sees it too.
async fn read_as_workload(client: &mut Client, workload: Workload) -> Result<()> {
    match workload {
        Workload::Register => read_registers(client).await,
        Workload::Set => retry("a read", async || set::read(client, set::KEY).await.ok()).await,
        Workload::Lock | Workload::LockFenced => {
            retry("a read", async || set::read(client, lock::SET_KEY).await.ok()).await
        }
        _ => Ok(()),
    }
}

async fn read_registers(client: &mut Client) -> Result<()> {
    let found = retry("a list", async || client.range(get_prefix(register::PREFIX)).await.ok()).await?;
    for kv in found.kvs {
        let Some(number) = kv.key.strip_prefix(register::PREFIX.as_bytes()).and_then(parse_number) else { continue };
        retry("a read", async || register::run_call(client, number, RegisterCall::Read).await.ok()).await?;
    }
    Ok(())
}

/// Asks all members for their hashes until the answers can be compared. After [`CONVERGE_MAX`], returns the latest
/// answers anyway.
async fn collect_hashes(members: &[Address]) -> Vec<hash::Answer> {
    let start = Instant::now();
    loop {
        let mut answers = Vec::new();
        for member in members {
            answers.push(ask_for_hash(member).await);
        }

        if are_comparable(&answers) || start.elapsed() > CONVERGE_MAX {
            return answers;
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Whether all members have hashed the same revisions. If those hashes differ, asking again would not change them.
fn are_comparable(answers: &[hash::Answer]) -> bool {
    let first = &answers[0];
    answers.iter().all(|answer| {
        answer.hash.is_ok() && answer.revision == first.revision && answer.compact_revision == first.compact_revision
    })
}

async fn ask_for_hash(member: &Address) -> hash::Answer {
    let result = tokio::time::timeout(REQUEST_TIMEOUT, hash_kv(member))
        .await
        .unwrap_or_else(|_| Err(anyhow!("no answer in {REQUEST_TIMEOUT:?}")));

    let node = member.name.clone();
    match result {
        Ok(response) => hash::Answer {
            node,
            revision: revision(&response.header),
            compact_revision: response.compact_revision,
            hash: Ok(response.hash),
        },
        Err(error) => hash::Answer { node, revision: 0, compact_revision: 0, hash: Err(format!("{error:#}")) },
    }
}

async fn hash_kv(member: &Address) -> Result<pb::HashKvResponse> {
    let mut client = mechi_harness::client::Client::connect(&member.endpoint).await?;
    Ok(client.maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await?.into_inner())
}

fn hash_line(answer: &hash::Answer) -> Edn {
    let hash_or_error = match &answer.hash {
        Ok(hash) => ("hash", Edn::from(i64::from(*hash))),
        Err(error) => ("error", Edn::text(error)),
    };
    Edn::map([
        ("type", Edn::keyword("hash")),
        ("node", Edn::text(&answer.node)),
        ("revision", answer.revision.into()),
        ("compact-revision", answer.compact_revision.into()),
        hash_or_error,
    ])
}
