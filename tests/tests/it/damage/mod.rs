//! Damaged files: a running member reports and repairs them; a start and a dump name them.

mod aged;
mod evidence;
mod foreign;
mod peers;
mod running;
mod salvage;
mod seeded;
mod stopped;

use mechi_harness::command::{self, Ran};
use mechi_harness::files::{self, name, named};
use mechi_harness::process::{Kind, Server, http_get};
use mechi_harness::rng::Rng;
use mechi_harness::wait::until;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::KeyValue;
use std::fs;
use std::path::{Path, PathBuf};

const SMALL_LOG: &str = "--snapshot-log-bytes=1MiB";

/// What happens to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Harm {
    Flip,
    Truncate,
    Empty,
    Delete,
}

impl Harm {
    fn apply(self, path: &Path) {
        let file = fs::OpenOptions::new().write(true).open(path).expect("opens");
        let length = file.metadata().expect("is there").len();
        match self {
            Self::Flip => files::flip(path, if length > 10_000 { 100 } else { 4 }),
            Self::Truncate => file.set_len((length / 2).min(1_000)).expect("cuts"),
            Self::Empty => file.set_len(0).expect("cuts"),
            Self::Delete => fs::remove_file(path).expect("removes"),
        }
    }
}

/// A single member with a folder of its own for the log, so that it has every kind of file.
struct Single {
    server: Server,
}

impl Single {
    /// Starts it with a checkpoint, a trimmed log of several segments, and a last write that only the log has.
    async fn filled() -> Self {
        let mut server = Server::mechi(&[SMALL_LOG]);
        server.flags.push(format!("--wal-dir={}", server.home.join("wal").display()));
        let single = Self { server: server.started() };
        put_large(&single.server, 0..3).await;
        snapshot(&single.server).await;
        put_large(&single.server, 3..7).await;
        snapshot(&single.server).await;
        put(&single.server, "last", b"write".to_vec()).await;
        single
    }

    fn wal_dir(&self) -> PathBuf {
        self.server.home.join("wal")
    }

    /// One file of each kind, with the kind's name in the metric.
    fn files(&self) -> Vec<(&'static str, PathBuf)> {
        let (member, wal) = (self.server.data_dir().join("member"), self.wal_dir());
        vec![
            ("segment", named(&wal, ".wal").pop().expect("a segment")),
            ("vouched", wal.join("vouched")),
            ("identity", member.join("identity")),
            ("founders", member.join("founders")),
            ("advertised", member.join("advertised")),
            ("pair", member.join("pair")),
            ("pair", wal.join("pair")),
        ]
    }

    fn dump(&self) -> Ran {
        let (data, wal) = (self.server.data_dir(), self.wal_dir());
        command::mechi(&format!("dump --limit=1 --data-dir {} --wal-dir {}", data.display(), wal.display()))
    }
}

async fn put(server: &Server, key: &str, value: Vec<u8>) {
    server.client().await.put(key.to_owned(), value).await.expect("puts");
}

/// Puts a megabyte that no compression shortens for each of `numbers`.
async fn put_large(server: &Server, numbers: std::ops::Range<u64>) {
    for number in numbers {
        put(server, &format!("large/{number}"), Rng::new(number).bytes(1_000_000)).await;
    }
}

async fn all(server: &Server) -> Vec<KeyValue> {
    server.client().await.all().await.expect("reads").kvs
}

/// The index of the last snapshot that the member has logged as saved, or 0.
fn snapshot_index(server: &Server) -> u64 {
    let log = server.log();
    let line = log.lines().rfind(|line| line.contains("saved snapshot")).unwrap_or("{}");
    serde_json::from_str::<serde_json::Value>(line).expect("JSON")["index"].as_u64().unwrap_or(0)
}

/// Lengthens the WAL with deletes of nothing, until a snapshot has all earlier writes and no further one is due.
async fn snapshot(server: &Server) {
    const FILLER_BYTES: usize = 512 << 10;
    let mut client = server.client().await;
    let first = client.status().await.expect("answers");
    let due = 1 << 20;
    let mut fillers = Vec::new();
    until("a snapshot", async || {
        let saved = snapshot_index(server);
        let since = fillers.iter().filter(|index| **index > saved).count() * FILLER_BYTES;
        if saved >= first.raft_applied_index && since + FILLER_BYTES < due {
            return true;
        }
        if since < due + FILLER_BYTES {
            let filler = pb::DeleteRangeRequest { key: vec![b'x'; FILLER_BYTES].into(), ..Default::default() };
            client.kv.delete_range(filler).await.expect("deletes");
            fillers.push(client.status().await.expect("answers").raft_applied_index);
        }
        false
    })
    .await;
}

/// Runs `mechi export` on a stopped server's directory, in its environment. Returns the path of the file, too.
fn export(server: &Server, flags: &[&str]) -> (Ran, PathBuf) {
    let file = server.home.join("export.db");
    if file.exists() {
        fs::remove_file(&file).expect("removes");
    }

    let mut program = std::process::Command::new(mechi_harness::oracle::mechi());
    program.arg("export").arg(&file).arg("--data-dir").arg(server.data_dir()).args(flags).envs(server.env.clone());
    (command::output(&mut program), file)
}

/// The content of each file below a folder, by its path from there.
fn file_contents(folder: &Path) -> std::collections::BTreeMap<PathBuf, Vec<u8>> {
    let mut all = files::walk(folder, files::content);
    all.retain(|path, _| folder.join(path).is_file());
    all
}

/// Saves a backup; `mechictl` checks the file.
fn backup(server: &Server) {
    server.mechictl(&format!("snapshot save {}", server.home.join("backup.db").display())).ok();
}

/// The sum of all series whose name and labels begin so.
fn metric(server: &Server, series: &str) -> u64 {
    let (_, text) = http_get(&server.endpoint(), "/metrics").expect("answers");
    let values = text.lines().filter(|line| line.starts_with(series)).filter_map(|line| line.rsplit(' ').next());
    let values: Vec<u64> = values.map(|value| value.parse().expect("a count")).collect();
    assert!(!values.is_empty(), "there is no metric {series}");
    values.iter().sum()
}

/// Waits until the member has logged the damage and the repair of a file, and checks that it has counted it.
async fn repaired(server: &Server, kind: &str, path: &Path) {
    for event in ["a file is damaged", "repaired a damaged file"] {
        let is_logged = || server.log().lines().any(|line| line.contains(event) && line.contains(name(path)));
        until(&format!("{event}: {}", path.display()), async || is_logged()).await;
    }
    assert!(metric(server, &format!("mechi_damaged_files_total{{kind=\"{kind}\"}}")) > 0);
}

/// Waits until the scrubber has checked every file once more.
async fn scrubbed(server: &Server) {
    let before = metric(server, "mechi_scrub_passes_total");
    until("a whole pass", async || metric(server, "mechi_scrub_passes_total") >= before + 2).await;
}
