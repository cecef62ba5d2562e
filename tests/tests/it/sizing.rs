//! The formulas of docs/operate/sizing.md for memory and disk space hold at every moment of a load.

use mechi_harness::client::revision;
use mechi_harness::fill::fill;
use mechi_harness::process::Server;
use mechi_harness::wire::put_op;
use mechi_proto::etcdserverpb as pb;
use std::time::Duration;

const MIB: u64 = 1 << 20;

/// The peak of what a member holds.
struct Data {
    keys: u64,
    key_bytes: u64,
    value_bytes: u64,
    /// Retained revisions beside the newest one of each key.
    history: u64,
}

impl Data {
    fn memory(&self, limit: u64) -> u64 {
        100 * MIB + (self.keys + self.history) * (self.key_bytes + 200) + limit
    }

    fn disk(&self) -> u64 {
        3 * self.quota() + 640 * MIB
    }

    /// A quota that the data just fits into.
    fn quota(&self) -> u64 {
        (self.keys + self.history) * (self.key_bytes + self.value_bytes + 50) + MIB
    }

    fn start(&self, memory_limit: &str) -> Server {
        Server::mechi(&[memory_limit, &format!("--quota-backend-bytes={}", self.quota())]).started()
    }
}

/// Runs `load`, and checks both formulas meanwhile and after a restart.
async fn check(server: &Server, data: &Data, limit: u64, load: impl Future<Output = ()>) {
    let mut disk = 0;
    let measure = async {
        loop {
            disk = server.disk_bytes().max(disk);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! { () = load => {}, () = measure => {} }
    let loaded = server.memory_mib("VmHWM");
    server.restart();
    let memory = loaded.max(server.memory_mib("VmHWM")) * MIB;
    let [memory, memory_max, disk, disk_max] = [memory, data.memory(limit), disk, data.disk()].map(|bytes| bytes / MIB);
    println!("sizing: memory {memory} of {memory_max} MiB, disk {disk} of {disk_max} MiB");
    assert!(memory <= memory_max && disk <= disk_max);
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_gibibyte_of_overwrites_with_compactions_stays_within_both_formulas() {
        const KEYS: u64 = 1_000;
        let data = Data { keys: KEYS, key_bytes: 10, value_bytes: 32 << 10, history: 2 * KEYS };
        let server = data.start("--memory-limit=64MiB");
        let load = async {
            let mut client = server.client().await;
            for round in 0..16 {
                fill(&server.endpoint(), round, data.history, 32 << 10, |n| format!("large/{:04}", n % KEYS)).await;
                let revision = revision(client.get("none").await.expect("reads").header);
                client.kv.compact(pb::CompactionRequest { revision, physical: true }).await.expect("compacts");
            }
        };
        check(&server, &data, 64 * MIB, load).await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn many_keys_above_the_memory_limit_stay_within_both_formulas() {
        const OPS: u64 = 128;
        let data = Data { keys: 4_000 * OPS, key_bytes: 14, value_bytes: 500, history: 0 };
        let server = data.start("--memory-limit=256MiB");
        let load = async {
            let mut client = server.client().await;
            let mut rng = mechi_harness::rng::Rng::new(1);
            for txn in 0..data.keys / OPS {
                let put = |op| put_op(format!("small/{op:03}/{txn:04}"), rng.bytes(500));
                let txn = pb::TxnRequest { success: (0..OPS).map(put).collect(), ..Default::default() };
                client.kv.txn(txn).await.expect("puts");
            }
        };
        check(&server, &data, 256 * MIB, load).await;
    }
}
