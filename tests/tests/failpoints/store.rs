//! A database that hangs: cached keys are served meanwhile, and the member then restarts in the same process.

use crate::{set, start};
use mechi_harness::wait::until;
use mechi_harness::wire::{Watching, metric, prefix};
use mechi_proto::etcdserverpb as pb;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

/// More than the smallest memory limit leaves in memory.
const KEYS: usize = 64;

const VALUE_BYTES: usize = 1 << 20;

fn key(n: usize) -> String {
    format!("value/{n:04}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_hangs_is_opened_again_in_the_same_process_and_is_kept() {
    let cluster = start(1, &["--memory-limit=64MiB"]);
    let server = &cluster.members[0];
    let pid = server.pid();
    let mut client = server.client().await;
    for n in 0..KEYS {
        client.put(key(n), vec![n as u8; VALUE_BYTES]).await.expect("writes");
    }

    // While the folder is open, no successor gets its inode.
    let database = server.data_dir().join("member/store-v5");
    until("the database has its folder", async || database.exists()).await;
    let first = std::fs::File::open(&database).expect("opens");
    let inode = first.metadata().expect("is open").ino();

    let site = "engine_write";
    for lost in 1..=2 {
        let began = Instant::now();
        set(server, site, "1*sleep(3600000)");
        let opened = || server.log().matches("opened the data directory").count();
        until("the member is opened again", async || {
            // Until then some wait and some are refused.
            let work = async {
                for n in 0..KEYS {
                    let _ = client.get(key(n)).await;
                    let _ = client.put("other", vec![0; VALUE_BYTES]).await;
                }
            };
            let _ = tokio::time::timeout(Duration::from_secs(1), work).await;
            opened() > lost
        })
        .await;
        until("the member serves again", async || client.get("other").await).await;
        for n in 0..KEYS {
            let found = client.get(key(n)).await.expect("reads");
            assert!(found.kvs[0].value == vec![n as u8; VALUE_BYTES], "{site}: key {n}");
        }
        let is_kept = database.metadata().is_ok_and(|folder| folder.ino() == inode);
        assert!(is_kept, "{site}");
        println!("{site}: the store hung, and the member served everything again after {:.1?}", began.elapsed());
    }
    assert_eq!(server.pid(), pid);
    server.must_stop();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn while_reads_of_history_wait_for_sled_cached_keys_are_read_written_and_watched() {
    let cluster = start(1, &["--store-flush-interval=50ms"]);
    let server = &cluster.members[0];
    let mut client = server.client().await;
    let old = client.put("key", vec![1; VALUE_BYTES]).await.expect("writes");
    let cached = client.put("key", "cached").await.expect("writes");
    let resident = || metric(&server.endpoint(), "mechi_resident_bytes");
    let is_flushed = || metric(&server.endpoint(), "mechi_store_flushed_revision") == Some(cached as f64);
    let is_evicted = || is_flushed() && resident().is_some_and(|bytes| bytes < VALUE_BYTES as f64);
    until("the old version is evicted", async || is_evicted()).await;

    set(server, "engine_read", "pause");
    let from = |start_revision| pb::WatchCreateRequest { start_revision, ..prefix("key") };
    let mut lagging = Watching::on(&mut client, from(old)).await;
    let (mut reader, range) =
        (client.clone(), pb::RangeRequest { key: "key".into(), revision: old, ..Default::default() });
    let success = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range.clone())) }];
    let mut txn_reader = client.clone();
    let txn = tokio::spawn(async move { txn_reader.kv.txn(pb::TxnRequest { success, ..Default::default() }).await });
    let read = tokio::spawn(async move { reader.kv.range(range).await });
    let mut current = Watching::on(&mut client, from(cached)).await;
    let put = pb::PutRequest { key: "key".into(), value: "new".into(), prev_kv: true, ..Default::default() };
    assert_eq!(client.kv.put(put).await.expect("writes").into_inner().prev_kv.expect("it was there").value, "cached");
    assert_eq!(client.get("key").await.expect("reads").kvs[0].value, "new");
    current.events(2).await;
    assert!(!read.is_finished() && !txn.is_finished());

    set(server, "engine_read", "off");
    assert!(read.await.expect("no panic").expect("reads").get_ref().kvs[0].value == vec![1; VALUE_BYTES]);
    assert!(prost::Message::encoded_len(txn.await.expect("no panic").expect("reads").get_ref()) > VALUE_BYTES);
    lagging.events(3).await;
    server.stop().expect("it stops");
    server.never_logged("has failed");
    server.never_logged("hangs");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_exits_if_its_database_keeps_failing() {
    let mut cluster = start(1, &["--store-flush-interval=50ms"]);
    let server = &mut cluster.members[0];
    server.client().await.put("key", "value").await.expect("writes");
    server.must_kill();

    // The variable outlives the member's restart of itself.
    server.spawn_with(&[("FAILPOINTS", "engine_before_commit=return(broken)")]).expect("it starts");

    server.fails_with("has failed right after a restart");
}
