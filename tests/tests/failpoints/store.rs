//! A database that hangs: the member continues without it, in the same process, from snapshot and log.

use crate::{set, start};
use mechi_harness::client::Client;
use std::time::{Duration, Instant};

/// The places in a reading thread and in the writing thread where a call hangs.
const SITES: &[&str] = &["engine_read", "engine_write"];

/// More than the smallest memory limit leaves in memory.
const KEYS: usize = 64;

const VALUE_BYTES: usize = 1 << 20;

/// How long the member may take to serve again: the store's time limit, and the rebuild.
const SOON: Duration = Duration::from_secs(120);

fn key(n: usize) -> String {
    format!("value/{n:04}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_hangs_is_replaced_in_the_same_process() {
    let cluster = start(1, &["--memory-limit=64MiB"]);
    let server = &cluster.members[0];
    let pid = server.pid();
    let mut client = Client::connect(&server.endpoint()).await.expect("answers");
    for n in 0..KEYS {
        client.put(key(n), vec![n as u8; VALUE_BYTES]).await.expect("writes");
    }
    for (site, lost) in SITES.iter().zip(1..) {
        let began = Instant::now();
        set(server, site, "1*sleep(3600000)");
        let opened = || server.log().matches("opened the data directory").count();
        while opened() <= lost {
            assert!(began.elapsed() < SOON, "{site}: the member is not opened again:\n{}", server.log());
            // Until then some wait and some are refused.
            let work = async {
                for n in 0..KEYS {
                    let _ = client.get(key(n)).await;
                    let _ = client.put("other", vec![0; VALUE_BYTES]).await;
                }
            };
            let _ = tokio::time::timeout(Duration::from_secs(1), work).await;
        }
        while client.get("other").await.is_err() {
            assert!(began.elapsed() < SOON, "{site}: the member does not serve again:\n{}", server.log());
        }
        for n in 0..KEYS {
            let found = client.get(key(n)).await.expect("reads");
            assert!(found.kvs[0].value == vec![n as u8; VALUE_BYTES], "{site}: key {n}");
        }
        println!("{site}: the store hung, and the member served everything without it after {:.1?}", began.elapsed());
    }
    assert_eq!(server.pid(), pid);
    let stopped = tokio::task::block_in_place(|| server.stop()).expect("it ends at SIGTERM");
    assert!(stopped.success(), "{stopped}:\n{}", server.log());
}
