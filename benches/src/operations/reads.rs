//! Ranges, txns that only read, and watches, through gRPC.

use super::data::PREFIX;
use super::{Bench, CALLS};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use mechi_harness::client::Client;
use mechi_harness::wire::{self, Watching};
use mechi_proto::etcdserverpb as pb;
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;
use pb::response_op::Response;

/// Keys of a page, as Kubernetes requests them.
const PAGE_KEYS: i64 = 500;

/// Gets of one txn.
const TXN_GETS: usize = 100;

impl Bench<'_> {
    /// Operations that need no value.
    pub(super) async fn read_index(&mut self) -> Result<()> {
        let Self { client, watch, data, old_revision, .. } = self;
        let count = pb::RangeRequest { count_only: true, ..all() };
        for (title, revision) in [("count", 0), ("count at an old revision", *old_revision)] {
            let request = pb::RangeRequest { revision, ..count.clone() };
            let counted = watch.time(title, list(client, request, 0)).await?.count;
            ensure!(counted as usize == data.keys(), "{title}: {counted} keys");
        }

        watch
            .time("list of all keys only", list(client, pb::RangeRequest { keys_only: true, ..all() }, data.keys()))
            .await?;
        watch.time("ten newest", list(client, ten(SortTarget::Mod, SortOrder::Descend), 10)).await?;
        watch.time("ten last keys", list(client, ten(SortTarget::Key, SortOrder::Descend), 10)).await?;

        let maintenance = &mut client.maintenance;
        watch.time("hash of the keys", async { Ok(maintenance.hash_kv(pb::HashKvRequest::default()).await?) }).await?;
        let ask = async {
            for _ in 0..CALLS {
                client.maintenance.status(pb::StatusRequest {}).await?;
                client.maintenance.alarm(pb::AlarmRequest::default()).await?;
                client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await?;
            }
            Ok(())
        };
        watch.time("status, alarms and members", ask).await
    }

    /// Reads of a small part of the values.
    pub(super) async fn read_some(&mut self) -> Result<()> {
        let Self { client, watch, data, old_revision, .. } = self;
        for (title, revision) in [("gets", 0), ("gets at an old revision", *old_revision)] {
            let part = data.take(1);
            let gets = async {
                for key in part.some(CALLS) {
                    list(client, pb::RangeRequest { revision, ..get(key) }, 1).await?;
                }
                Ok(())
            };
            watch.time(title, gets).await?;
        }

        for (title, revision) in [("list of a hundredth", 0), ("that list at an old revision", *old_revision)] {
            let part = data.take(1);
            watch.time(title, list(client, pb::RangeRequest { revision, ..part.range() }, part.keys.len())).await?;
        }

        let part = data.take(2);
        watch.time("pages of a fiftieth", pages(client, part.range(), part.keys.len())).await?;

        let part = data.take(1);
        let keys = part.some(TXN_GETS);
        watch.time("txn of gets", read_txn(client, keys.iter().map(get).collect(), keys.len())).await?;
        let part = data.take(1);
        watch.time("txn that lists a hundredth", read_txn(client, vec![part.range()], part.keys.len())).await?;

        // etcd has this method from 3.7 on.
        let part = data.take(1);
        let probe = client.kv.range_stream(get(&Bytes::from_static(b"none"))).await;
        if !probe.is_err_and(|status| status.code() == tonic::Code::Unimplemented) {
            watch.time("stream of a hundredth", stream(client, part.range(), part.keys.len())).await?;
        }
        Ok(())
    }

    /// Watches from old revisions.
    pub(super) async fn read_history(&mut self) -> Result<()> {
        let Self { client, watch, data, old_revision, .. } = self;
        let from = |start_revision, request| pb::WatchCreateRequest { start_revision, ..request };

        let part = data.take(1);
        watch.time("watch of a key's history", events(client, from(2, wire::range(&part.keys[0], b"")), 2)).await?;
        let request = from(2, wire::range(&part.key, &part.range_end));
        watch.time("watch of a hundredth's history", events(client, request, 2 * part.keys.len())).await?;

        for (title, prev_kv) in [("watch of half the history", false), ("that watch with `prev_kv`", true)] {
            let request = pb::WatchCreateRequest { prev_kv, ..from(*old_revision + 1, wire::prefix(PREFIX)) };
            watch.time(title, events(client, request, data.keys())).await?;
        }
        Ok(())
    }

    /// Reads of all values.
    pub(super) async fn read_all(&mut self) -> Result<()> {
        let Self { client, watch, data, old_revision, .. } = self;
        watch.time("ten smallest values", list(client, ten(SortTarget::Value, SortOrder::Ascend), 10)).await?;

        let lists = [
            ("list of all at an old revision", *old_revision),
            ("list of all", 0),
            ("that list a second time", 0),
            ("that list a third time", 0),
        ];
        for (title, revision) in lists {
            watch.time(title, list(client, pb::RangeRequest { revision, ..all() }, data.keys())).await?;
        }
        Ok(())
    }
}

pub(super) fn get(key: &Bytes) -> pb::RangeRequest {
    pb::RangeRequest { key: key.clone(), ..Default::default() }
}

fn all() -> pb::RangeRequest {
    let (key, range_end) = wire::span(PREFIX);
    pb::RangeRequest { key, range_end, ..Default::default() }
}

fn ten(target: SortTarget, order: SortOrder) -> pb::RangeRequest {
    pb::RangeRequest { limit: 10, sort_target: target.into(), sort_order: order.into(), ..all() }
}

pub(super) fn expect(found: usize, wanted: usize) -> Result<()> {
    ensure!(found == wanted, "the response has {found} items instead of {wanted}");
    Ok(())
}

async fn list(client: &mut Client, request: pb::RangeRequest, wanted: usize) -> Result<pb::RangeResponse> {
    let response = client.kv.range(request).await?.into_inner();
    expect(response.kvs.len(), wanted).map(|()| response)
}

async fn pages(client: &mut Client, mut request: pb::RangeRequest, wanted: usize) -> Result<()> {
    request.limit = PAGE_KEYS;
    let mut found = 0;
    loop {
        let page = client.kv.range(request.clone()).await?.into_inner();
        found += page.kvs.len();
        if !page.more {
            return expect(found, wanted);
        }
        request.key = [&page.kvs.last().context("an empty page")?.key[..], b"\0"].concat().into();
        request.revision = page.header.context("no header")?.revision;
    }
}

async fn stream(client: &mut Client, request: pb::RangeRequest, wanted: usize) -> Result<()> {
    let mut messages = client.kv.range_stream(request).await?.into_inner();
    let mut found = 0;
    while let Some(message) = messages.message().await? {
        found += message.range_response.map_or(0, |range| range.kvs.len());
    }
    expect(found, wanted)
}

async fn read_txn(client: &mut Client, ranges: Vec<pb::RangeRequest>, wanted: usize) -> Result<()> {
    let success =
        ranges.into_iter().map(|range| pb::RequestOp { request: Some(Request::RequestRange(range)) }).collect();
    let responses = client.kv.txn(pb::TxnRequest { success, ..Default::default() }).await?.into_inner().responses;
    let found = responses.iter().map(|op| match &op.response {
        Some(Response::ResponseRange(range)) => range.kvs.len(),
        _ => 0,
    });
    expect(found.sum(), wanted)
}

/// Receives at least `wanted` events.
async fn events(client: &mut Client, request: pb::WatchCreateRequest, wanted: usize) -> Result<()> {
    let prev_kv = request.prev_kv;
    let mut watching = Watching::open(client, request).await?;
    let mut found = 0;
    while found < wanted {
        let response = watching.message().await?.context("the watch has ended")?;
        ensure!(!response.canceled, "the watch was canceled: {}", response.cancel_reason);
        let mut events = response.events.iter().take(wanted - found);
        ensure!(events.all(|event| event.prev_kv.is_some() == prev_kv), "an event has the wrong form");
        found += response.events.len();
    }
    Ok(())
}
