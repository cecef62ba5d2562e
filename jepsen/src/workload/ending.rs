//! The end of a run: reads the whole store through each member, waits for the watchers, and compares the members' hashes.

use super::requests::{get_all, get_prefix, number, put, range, revision};
use super::{LAST_READER, Workload, WorkloadOptions, lock, register, set};
use crate::client::Client;
use crate::limits::CONVERGE_MAX;
use crate::recorder::Recorder;
use anyhow::{Context, Result, bail, ensure};
use mechi_checker::edn::Edn;
use mechi_checker::history::store::Request;
use mechi_checker::history::value::RegisterCall;
use mechi_checker::verdict::Verdict;
use mechi_checker::{hash, history};
use mechi_harness::cluster::Address;
use mechi_proto::etcdserverpb as pb;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The members' hashes.
pub const HASHES: &str = "hashes.edn";

/// How long each of the last reads may take, without faults.
const READ_MAX: Duration = Duration::from_secs(5);

/// How long watchers may take to catch up on a busy machine.
pub(crate) const CATCH_UP: Duration = CONVERGE_MAX;

/// Between two tries.
const AGAIN: Duration = Duration::from_millis(200);

/// Reads the final state after healing and the end of [`super::run`]. The files show members that have not converged.
///
/// - Errors: a member accepts no write or serves no read; keys outlive their leases.
pub async fn last_reads(
    workload: Workload,
    members: &[Address],
    options: &WorkloadOptions,
    recorder: &Arc<Recorder>,
) -> Result<()> {
    let client = |number: usize| {
        let thread = LAST_READER + number as u64;
        anyhow::Ok(Client::new(thread, members, Some(number), recorder, options.seed ^ thread)?.with_timeout(READ_MAX))
    };
    let mut clients = (0..members.len()).map(client).collect::<Result<Vec<_>>>()?;
    for client in &mut clients {
        let write = async || client.ask(Request::Put(put("healed", recorder.now_ns().to_string()))).await.ok();
        retry("a write", write).await?;
    }
    if let Some(prefix) = leased(workload) {
        let expired = async || range(&mut clients[0], get_prefix(prefix)).await.ok().filter(|it| it.kvs.is_empty());
        retry("the expiry of all leases (L2)", expired).await?;
    }
    recorder.quiet();
    recorder.watchers.settle();
    let quiet = Instant::now();
    let mut newest = 0;
    for client in &mut clients {
        newest = newest.max(everything(client).await?);
        of_workload(client, workload).await?;
    }
    while quiet.elapsed() < CATCH_UP && !recorder.watchers.are_through(newest) {
        tokio::time::sleep(AGAIN).await;
    }
    let answers = hashes(members).await;
    let lines = answers.iter().map(|answer| {
        let hash = match &answer.hash {
            Ok(hash) => ("hash", Edn::from(i64::from(*hash))),
            Err(why) => ("error", Edn::text(why)),
        };
        let line = Edn::map([
            ("type", Edn::keyword("hash")),
            ("node", Edn::text(&answer.node)),
            ("revision", answer.revision.into()),
            ("compact-revision", answer.compact_revision.into()),
            hash,
        ]);
        format!("{line}\n")
    });
    std::fs::write(recorder.dir().join(HASHES), lines.collect::<String>()).context("write the hashes")?;
    // A run is valid only if its last request succeeds.
    everything(&mut clients[0]).await?;
    of_workload(&mut clients[0], workload).await
}

/// The prefix of a workload's keys that have leases.
fn leased(workload: Workload) -> Option<&'static str> {
    match workload {
        Workload::Lease => Some("l/"),
        Workload::Lock | Workload::LockFenced => Some("lock/"),
        Workload::Election => Some("election/"),
        _ => None,
    }
}

/// Repeats an attempt until it succeeds.
///
/// - Errors: it does not within [`CONVERGE_MAX`].
async fn retry<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> Result<T> {
    let start = Instant::now();
    loop {
        if let Some(done) = attempt().await {
            return Ok(done);
        }
        ensure!(start.elapsed() < CONVERGE_MAX, "{what} does not succeed within {CONVERGE_MAX:?} after healing");
        tokio::time::sleep(AGAIN).await;
    }
}

/// Reads the whole store, serializable and linearizable; returns the revision.
async fn everything(client: &mut Client) -> Result<i64> {
    let read = async || {
        range(client, pb::RangeRequest { serializable: true, ..get_all() }).await.ok()?;
        range(client, get_all()).await.ok()
    };
    Ok(revision(&retry("a read", read).await?.header))
}

/// Reads what the workload wrote with the workload's own operations, so that its checker sees the final state.
async fn of_workload(client: &mut Client, workload: Workload) -> Result<()> {
    match workload {
        Workload::Register => {
            let found = retry("a list", async || range(client, get_prefix(register::PREFIX)).await.ok()).await?;
            let key = |name: &[u8]| number(name.strip_prefix(register::PREFIX.as_bytes())?);
            for key in found.kvs.iter().filter_map(|kv| key(&kv.key)) {
                retry("a read", async || register::call_one(client, key, RegisterCall::Read).await).await?;
            }
            Ok(())
        }
        Workload::Set | Workload::Lock | Workload::LockFenced => {
            let key = if workload == Workload::Set { set::KEY } else { lock::KEY };
            retry("a read", async || set::read(client, key).await.then_some(())).await
        }
        _ => Ok(()),
    }
}

/// Every member's hash at one revision; the last answers if they do not converge in time.
async fn hashes(members: &[Address]) -> Vec<hash::Answer> {
    let start = Instant::now();
    let names: Vec<String> = members.iter().map(|member| member.name.clone()).collect();
    loop {
        let mut answers = Vec::new();
        for member in members {
            answers.push(hash_of(member).await.unwrap_or_else(|error| hash::Answer {
                node: member.name.clone(),
                revision: 0,
                compact_revision: 0,
                hash: Err(format!("{error:#}")),
            }));
        }
        // Different hashes at one revision stay different: no need to ask again.
        let revisions: BTreeSet<_> = answers.iter().map(|answer| (answer.revision, answer.compact_revision)).collect();
        let done = match hash::check(&answers, &names) {
            Verdict::Valid => true,
            Verdict::Invalid(_) => revisions.len() == 1 && answers.iter().all(|answer| answer.hash.is_ok()),
            Verdict::Unknown(_) => false,
        };
        if done || start.elapsed() > CONVERGE_MAX {
            return answers;
        }
        tokio::time::sleep(AGAIN).await;
    }
}

async fn hash_of(member: &Address) -> Result<hash::Answer> {
    let asked = async {
        let mut client = mechi_harness::client::Client::connect(&member.endpoint).await?;
        anyhow::Ok(client.maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await?.into_inner())
    };
    let Ok(answer) = tokio::time::timeout(READ_MAX, asked).await else { bail!("no answer in {READ_MAX:?}") };
    let answer = answer?;
    Ok(hash::Answer {
        node: member.name.clone(),
        revision: history::store::revision(&answer.header),
        compact_revision: answer.compact_revision,
        hash: Ok(answer.hash),
    })
}
