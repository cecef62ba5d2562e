//! Random histories on Mechi and on a real etcd 3.7.5, with equal answers.
//!
//! [`is_explained`] names the two known differences. Any other one fails with the seed and the number of the operation.
//! Watches of the past, `HashKV` of past revisions and a watch over the whole run are compared, too. In clusters of
//! three, each operation goes to the same member of both clusters.

use mechi_harness::client::{Client, revision};
use mechi_harness::cluster::NO_ELECTIONS;
use mechi_harness::fixtures::each_seed;
use mechi_harness::generate::{self, Known, Op};
use mechi_harness::process::{Kind, Server, start_all};
use mechi_harness::rng::Rng;
use mechi_harness::run::{Answer, run};
use mechi_harness::size;
use mechi_harness::wire::{Watching, range};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::Event;
use pb::watch_create_request::FilterType;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Operations between two comparisons of the past.
const LOOK_EVERY: usize = 250;

/// The result of one history.
#[derive(Debug, Default)]
struct Count {
    operations: usize,
    refused: usize,
    watched: usize,
    hashes: usize,
    explained: usize,
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_equal_etcds() {
    compare(1, size::seeds(2, 6), 2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_of_three_members_equal_those_of_three_etcds() {
    compare(3, size::seeds(1, 2), 1).await;
}

async fn compare(members: usize, seeds: Range<u64>, at_once: usize) {
    for count in each_seed(seeds, at_once, |seed| history(members, seed)).await {
        println!("differential, {members} members: {count:?}");
        let Count { operations, refused, watched, hashes, explained } = count;
        assert!((refused + explained) * 2 < operations, "most operations must do something, and be compared");
        assert!(watched > 0 && hashes > 0);
    }
}

/// The members of one cluster, and a client of each.
struct Side {
    clients: Vec<Client>,
    _members: Vec<Server>,
}

impl Side {
    async fn start(kind: Kind, members: usize) -> Self {
        let mut flags = Vec::new();
        if members > 1 {
            flags.extend(NO_ELECTIONS);
        }
        if kind == Kind::Etcd {
            // The disk has no influence on etcd's answers, and it is not killed here.
            flags.push("--unsafe-no-fsync");
        }
        let members = Server::group(members, |_| Server::newest(kind, &flags));
        start_all(&members).expect("the members start");
        Self { clients: futures_util::future::join_all(members.iter().map(Server::client)).await, _members: members }
    }

    /// Waits until every member of etcd has finished a compaction: only then does it keep the compaction's hash.
    async fn finish_compaction(&mut self, revision: i64) {
        for client in &mut self.clients {
            let again = pb::CompactionRequest { revision, physical: true };
            client.kv.compact(again).await.expect_err("it is refused after the first one has ended");
        }
    }

    /// Waits until every member has applied every acknowledged write.
    async fn catch_up(&mut self) {
        if self.clients.len() > 1 {
            for client in &mut self.clients {
                client.get("nothing").await.expect("a linearizable read");
            }
        }
    }
}

/// Whether a member answers from its own state, which may lag behind.
fn is_local(op: &Op) -> bool {
    match op {
        Op::Range(request) => request.serializable,
        // A read that only needs the member's own state is not proposed.
        Op::Txn(_) | Op::TimeToLive(_) | Op::Leases | Op::HashKv(_) => true,
        _ => false,
    }
}

async fn history(members: usize, seed: u64) -> Count {
    let (mut mechi, mut etcd) = (Side::start(Kind::Mechi, members).await, Side::start(Kind::Etcd, members).await);
    let mut ours = mechi.clients[0].clone();
    let mut theirs = etcd.clients[0].clone();
    let (mut rng, mut turns) = (Rng::new(seed), Rng::new(!seed));
    let (mut known, mut compactions) = (Known { revision: 1, compacted: 0 }, BTreeSet::new());
    let mut count = Count::default();
    let (mut our_live, mut their_live) = (everything(&mut ours).await, everything(&mut theirs).await);
    for n in 0..size::fixed(1_000, 2_500) as usize {
        let op = generate::op(&mut rng, known);
        if generate::may_crash_etcd(&op) {
            continue;
        }
        let turn = turns.below(members as u64) as usize;
        (ours, theirs) = (mechi.clients[turn].clone(), etcd.clients[turn].clone());
        if is_local(&op) {
            tokio::join!(mechi.catch_up(), etcd.catch_up());
        }
        let (mine, real) = tokio::join!(run(&mut ours, &op), run(&mut theirs, &op));
        if mine != real {
            let place = format!("seed {seed}, operation {n} at member {turn}");
            assert!(is_explained(&op, &mine, &real), "{place}: {op:#?}\nmechi: {mine:#?}\netcd:  {real:#?}");
            count.explained += 1;
        }
        count.operations += 1;
        count.refused += usize::from(matches!(real, Answer::Refused(..)));
        real.update_known(&op, &mut known);
        if let (Op::Compact(request), Answer::Compact(_)) = (&op, &real) {
            compactions.insert(request.revision);
            etcd.finish_compaction(request.revision).await;
        }
        if n % LOOK_EVERY == LOOK_EVERY - 1 {
            let place = format!("seed {seed}, after operation {n}");
            known.revision = end_of_history(&mut ours, &mut theirs).await;
            tokio::join!(mechi.catch_up(), etcd.catch_up());
            count.watched += compare_watches(&mut ours, &mut theirs, known, &mut rng, &place).await;
            count.hashes += compare_hashes(&mut ours, &mut theirs, known, &compactions, &mut rng, &place).await;
        }
    }
    let (mine, real) = tokio::join!(our_live.until(known.revision), their_live.until(known.revision));
    assert!(mine == real, "seed {seed}: what an open watch saw: {}", first_difference(&mine, &real));
    count.watched += mine.len();
    count
}

/// Whether two answers differ only in a known way.
fn is_explained(op: &Op, mine: &Answer, real: &Answer) -> bool {
    let mut real = real.clone();
    match (op, mine, &mut real) {
        (Op::Range(request), Answer::Range(mine), Answer::Range(real)) => explain_range(request, mine, real),
        (Op::Txn(request), Answer::Txn(mine), Answer::Txn(real)) => explain_txn(request, mine, real),
        // After a compaction to revision 0, etcd answers a request for the newest hash with that compaction's.
        (Op::HashKv(request), Answer::HashKv(mine), Answer::HashKv(real)) => {
            return (request.revision, real.hash_revision) == (0, 0) && mine.hash_revision == revision(real.header);
        }
        _ => {}
    }
    *mine == real
}

/// Gives etcd's response Mechi's order of ties, which is by key. Go's `sort.Sort` is stable only up to 12 elements.
fn explain_range(request: &pb::RangeRequest, mine: &pb::RangeResponse, real: &mut pb::RangeResponse) {
    if request.sort_target != pb::range_request::SortTarget::Key as i32
        && real.count > 12
        && ties_differ(request, mine, real)
    {
        real.kvs.clone_from(&mine.kvs);
    }
}

/// Whether two sorted responses differ only in the order of equal elements, and in which of them a limit cuts off.
///
/// A response without values contains no sort key, so any order of the same length counts;
/// `server/core/tests/model.rs` compares Mechi's order with the model's.
fn ties_differ(request: &pb::RangeRequest, mine: &pb::RangeResponse, real: &pb::RangeResponse) -> bool {
    type Kv = mechi_proto::mvccpb::KeyValue;
    let sorted_by = |kv: &Kv| match request.sort_target {
        1 => kv.version.to_be_bytes().to_vec(),
        2 => kv.create_revision.to_be_bytes().to_vec(),
        3 => kv.mod_revision.to_be_bytes().to_vec(),
        _ => kv.value.to_vec(),
    };
    let by = |kvs: &[Kv]| kvs.iter().map(sorted_by).collect::<Vec<_>>();
    if by(&mine.kvs) != by(&real.kvs) {
        return false;
    }
    // The last group of equal elements may be cut off; every other one has the same key-values.
    let cut = mine.more && real.more;
    let last = mine.kvs.last().map(sorted_by);
    let whole = |kvs: &[Kv]| {
        let kvs = kvs.iter().filter(|kv| !cut || Some(sorted_by(kv)) != last);
        kvs.map(|kv| (kv.key.clone(), kv.clone())).collect::<BTreeMap<_, _>>()
    };
    whole(&mine.kvs) == whole(&real.kvs)
}

/// The same for each range in a transaction, at any depth.
fn explain_txn(request: &pb::TxnRequest, mine: &pb::TxnResponse, real: &mut pb::TxnResponse) {
    use pb::request_op::Request;
    use pb::response_op::Response;
    let branch = if real.succeeded { &request.success } else { &request.failure };
    for ((op, mine), real) in branch.iter().zip(&mine.responses).zip(&mut real.responses) {
        match (&op.request, &mine.response, &mut real.response) {
            (
                Some(Request::RequestRange(request)),
                Some(Response::ResponseRange(mine)),
                Some(Response::ResponseRange(real)),
            ) => explain_range(request, mine, real),
            (
                Some(Request::RequestTxn(request)),
                Some(Response::ResponseTxn(mine)),
                Some(Response::ResponseTxn(real)),
            ) => explain_txn(request, mine, real),
            _ => {}
        }
    }
}

/// A key that no operation uses: its put and its delete are the last two events of every watch.
const LAST: &[u8] = b"\xff\xffthe end";

async fn end_of_history(ours: &mut Client, theirs: &mut Client) -> i64 {
    let mut ends = Vec::new();
    for client in [ours, theirs] {
        client.put(LAST, "now").await.expect("a put");
        ends.push(client.delete(LAST).await.expect("a delete"));
    }
    assert_eq!(ends[0], ends[1], "both histories are at the same revision");
    ends[0]
}

async fn everything(client: &mut Client) -> Watching {
    Watching::on(client, range(&[0], &[0])).await
}

/// Compares watches from the compacted and later revisions: of everything, with ranges, filters and previous values.
async fn compare_watches(ours: &mut Client, theirs: &mut Client, known: Known, rng: &mut Rng, place: &str) -> usize {
    let first = known.compacted + 1;
    let later = first + rng.below((known.revision - first) as u64) as i64;
    let (no_put, no_delete) = (FilterType::Noput as i32, FilterType::Nodelete as i32);
    let mut watches = Vec::new();
    for start in [first, later] {
        for (key, filter, prev_kv) in [
            (&b"\0"[..], None, true),
            (b"\0", None, false),
            (b"a/", Some(no_put), true),
            (b"a/", Some(no_delete), true),
            (b"b/1", Some(no_delete), false),
            (b"d\xff", None, true),
        ] {
            let filters = filter.into_iter().collect();
            let request = range(key, &[0]);
            watches.push(pb::WatchCreateRequest { start_revision: start, filters, prev_kv, ..request });
        }
    }
    let mut events = 0;
    for request in watches {
        // The last event is the delete of `LAST`, or its put if deletes are filtered out.
        let end = known.revision - i64::from(request.filters.contains(&no_delete));
        let (mine, real) = tokio::join!(seen(ours, &request, end), seen(theirs, &request, end));
        assert!(mine == real, "{place}: {request:?}: {}", first_difference(&mine, &real));
        events += mine.len();
    }
    if known.compacted > 1 {
        let request = pb::WatchCreateRequest { start_revision: known.compacted - 1, ..range(&[0], &[0]) };
        let (mine, real) = (refused(ours, &request).await, refused(theirs, &request).await);
        assert_eq!(mine, real, "{place}: a watch from before the compaction");
    }
    events
}

async fn seen(client: &mut Client, request: &pb::WatchCreateRequest, end: i64) -> Vec<Event> {
    Watching::on(client, request.clone()).await.until(end).await
}

/// The two responses to a watch from a compacted revision.
async fn refused(client: &mut Client, request: &pb::WatchCreateRequest) -> Vec<pb::WatchResponse> {
    let mut watching = Watching::open(client, request.clone()).await.expect("the stream opens");
    vec![watching.next_without_ids().await, watching.next_without_ids().await]
}

fn first_difference(mine: &[Event], real: &[Event]) -> String {
    let at = mine.iter().zip(real).take_while(|(mine, real)| mine == real).count();
    let (ours, theirs) = (mine.get(at), real.get(at));
    format!("{} and {} events, at {at}:\nmechi: {ours:#?}\netcd:  {theirs:#?}", mine.len(), real.len())
}

/// `HashKV` at revisions between the last compaction and now.
async fn compare_hashes(
    ours: &mut Client,
    theirs: &mut Client,
    known: Known,
    compactions: &BTreeSet<i64>,
    rng: &mut Rng,
    place: &str,
) -> usize {
    let mut revisions = vec![0, known.revision, known.compacted, known.compacted + 1];
    revisions.extend(compactions.iter().rev().take(3));
    revisions.extend((0..6).map(|_| known.compacted + rng.below((known.revision - known.compacted) as u64) as i64));
    let mut equal = 0;
    for revision in revisions {
        let op = Op::HashKv(pb::HashKvRequest { revision });
        let (mine, real) = tokio::join!(run(ours, &op), run(theirs, &op));
        assert!(
            mine == real || is_explained(&op, &mine, &real),
            "{place}: HashKV of {revision}:\nmechi {mine:?}\netcd  {real:?}"
        );
        equal += usize::from(mine == real && matches!(mine, Answer::HashKv(_)));
    }
    equal
}
