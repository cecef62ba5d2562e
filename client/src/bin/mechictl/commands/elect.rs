//! `elect`: takes part in an election until it is interrupted or its program ends, or observes the leader.

use super::lock::{SESSION_TTL, enter_queue, execute_and_leave, hold, interrupted, read_own_key, wait_for_turn};
use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::printers::Reply;
use crate::recipes::Candidate;
use crate::session::Session;
use mechi_client::pb::RangeResponse;
use mechi_client::pb::range_request::{SortOrder, SortTarget};
use mechi_client::proto::mvccpb::event::EventType;
use mechi_client::{Client, Error, Get, WatchOptions};

const SESSION_EXPIRED: &str = "elect: session expired";

pub(super) async fn run(call: &mut Call) -> Result<(), Exit> {
    let args = call.args().to_vec();
    // Only mechictl takes a command after the proposal.
    let has_too_many = args.len() > 2 && call.program.imitates_etcdctl();
    if args.is_empty() || has_too_many {
        return Err(bad_args("elect takes one election name argument and an optional proposal argument"));
    }

    let session = Session::open(call).await?;
    let name = &args[0];
    match (args.get(1), call.flags.on("listen")) {
        (None, false) => Err(bad_args("no proposal argument but -l not set")),
        (Some(_), true) => Err(bad_args("proposal given but -l is set")),
        (None, true) => observe(&session, name).await,
        (Some(proposal), false) => campaign(&session, name, proposal, &args[2..]).await,
    }
}

/// Waits to become the leader, and stays the leader while `command_line` runs. If `command_line` is empty, stays the
/// leader until a signal interrupts the program.
async fn campaign(session: &Session, name: &[u8], proposal: &[u8], command_line: &[Vec<u8>]) -> Result<(), Exit> {
    let interruption = interrupted()?;
    tokio::pin!(interruption);

    let entering = Candidate::enqueue(session.client_without_timeout(), name, SESSION_TTL, proposal.to_vec());
    let mut candidate = enter_queue(session, entering, &mut interruption).await?;
    wait_for_turn(session, &mut candidate, &mut interruption, SESSION_EXPIRED).await?;

    if !command_line.is_empty() {
        return execute_and_leave(session, &mut candidate, "ELECT", command_line).await;
    }

    let own = read_own_key(session, &candidate, &mut interruption).await?;
    session.print(&Reply::Get(own))?;
    hold(session, &mut candidate, interruption, SESSION_EXPIRED).await
}

async fn observe(session: &Session, name: &[u8]) -> Result<(), Exit> {
    let interruption = interrupted()?;
    tokio::select! {
        biased;
        () = interruption => Ok(()),
        Err(exit) = print_leaders(session, [name, b"/"].concat()) => Err(exit),
    }
}

/// Prints each successive leader's key, and every new value that the leader proclaims.
async fn print_leaders(session: &Session, prefix: Vec<u8>) -> Result<std::convert::Infallible, Exit> {
    let client = session.client_without_timeout();
    loop {
        let oldest_key = Get::prefix(prefix.clone()).sort(SortTarget::Create, SortOrder::Ascend).limit(1);
        let mut leader = client.get_with(oldest_key).await.map_err(observer_lost)?;
        if leader.kvs.is_empty() {
            leader = wait_for_leader(&client, &prefix, &leader).await.map_err(observer_lost)?;
        }

        session.print(&Reply::Get(leader.clone()))?;
        print_proclamations(session, &client, leader).await?;
    }
}

/// Prints each new value of the leader's key, until that key is deleted.
async fn print_proclamations(session: &Session, client: &Client, mut leader: RangeResponse) -> Result<(), Exit> {
    let Some(kv) = leader.kvs.first() else { return Ok(()) };
    let Some(header) = leader.header else { return Ok(()) };
    let options = WatchOptions::key(kv.key.clone()).from_revision(header.revision + 1);
    let mut watch = client.watch(options).await.map_err(observer_lost)?;

    while let Some(batch) = watch.next().await {
        let batch = batch.map_err(observer_lost)?;
        for event in batch.events() {
            if event.r#type() == EventType::Delete {
                return Ok(());
            }
            leader.header = batch.0.header;
            leader.kvs = event.kv.iter().cloned().collect();
            session.print(&Reply::Get(leader.clone()))?;
        }
    }
    Ok(())
}

/// Waits for the first candidate to appear. `empty` is the response of the read that found no candidates. Returns the
/// candidate's key in the form of a read's response.
async fn wait_for_leader(client: &Client, prefix: &[u8], empty: &RangeResponse) -> Result<RangeResponse, Error> {
    let read_revision = empty.header.map_or(0, |header| header.revision);
    let mut watch = client.watch(WatchOptions::prefix(prefix.to_vec()).from_revision(read_revision)).await?;

    while let Some(batch) = watch.next().await {
        let batch = batch?;
        let put = batch.events().iter().find(|event| event.r#type() == EventType::Put);
        if let Some(kv) = put.and_then(|event| event.kv.clone()) {
            let mut header = batch.0.header.unwrap_or_default();
            header.revision = kv.mod_revision;
            return Ok(RangeResponse { header: Some(header), kvs: vec![kv], ..RangeResponse::default() });
        }
    }
    Err(Error::Closed)
}

fn observer_lost(_: Error) -> Exit {
    Exit::new(ERROR, "elect: observer lost")
}
