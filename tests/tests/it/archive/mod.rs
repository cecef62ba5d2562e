//! Continuous backups: what members write is restored to the moment asked for, or refused before anything is changed.

mod buckets;
mod clocks;
mod credentials;
mod doubts;
mod faults;
mod forks;
mod histories;
mod members;
mod mock;
mod restore;
mod rules;
mod servers;

use mechi_etcd::database::Seen;
use mechi_etcd::{schema, snapshot};
use mechi_harness::client::Client;
use mechi_harness::command::{self, Ran};
use mechi_harness::process::{Kind, Server};
use mechi_harness::rng::Rng;
use mechi_harness::wait::until;
use mechi_harness::{files, oracle};
use mechi_proto::mvccpb::KeyValue;
use prost::Message;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tempfile::TempDir;

/// Changes are written each 20 ms, and proven each 240 ms.
const OFTEN: &str = "--backup-interval=20ms";

/// A target, as an operator reaches it with `mechictl backup`.
struct Source {
    home: TempDir,
    location: String,
    key_file: Option<String>,
    env: Vec<(String, String)>,
}

impl Source {
    /// An empty directory.
    fn new() -> Self {
        let home = tempfile::tempdir().expect("a folder");
        let location = home.path().join("target").display().to_string();
        fs::create_dir(&location).expect("ours");
        Self { home, location, key_file: None, env: Vec::new() }
    }

    fn encrypted(mut self) -> Self {
        fs::write(self.path("key"), format!("{}\n", "3c".repeat(32))).expect("ours");
        self.key_file = Some(self.path("key"));
        self
    }

    fn path(&self, name: &str) -> String {
        self.home.path().join(name).display().to_string()
    }

    /// Sets a variable for commands, and for members that start later.
    fn set(&mut self, name: &str, value: &str) {
        self.env.push((name.into(), value.into()));
    }

    /// The flags of a member that writes here.
    fn flags(&self, more: &[&str]) -> Vec<String> {
        let key =
            self.key_file.as_ref().map_or("--backup-unencrypted".into(), |file| format!("--backup-key-file={file}"));
        [key, format!("--backup-to={}", self.location)]
            .into_iter()
            .chain(more.iter().map(|flag| flag.to_string()))
            .collect()
    }

    /// Starts a cluster of one member that writes here.
    async fn member(&self, more: &[&str]) -> (Server, Client) {
        let flags = self.flags(&[&[OFTEN], more].concat());
        let mut server = Server::mechi(&[]);
        (server.flags, server.env) = (flags, self.env.clone());
        server.connected().await
    }

    /// Runs `mechictl backup VERB`; returns its output, as an error if it fails.
    fn run(&self, verb: &str, flags: &[&str]) -> Result<String, String> {
        let key = self.key_file.iter().map(|file| format!("--key-file={file}"));
        let mut program = Command::new(oracle::mechictl());
        program.args(["backup", verb, &self.location]).args(key).args(flags).envs(self.env.clone());
        let Ran { is_done, said, .. } = command::output(&mut program);
        if is_done { Ok(said) } else { Err(said) }
    }

    /// The backups; none while the target has none.
    fn list(&self) -> Vec<Value> {
        self.run("list", &["-w", "json"]).map_or(Vec::new(), |text| serde_json::from_str(&text).expect("JSON"))
    }

    /// Waits until a backup is proven up to `revision`; returns its folder.
    async fn proven(&self, revision: i64) -> PathBuf {
        let is_it = |it: &Value| it["proven"]["revision"].as_i64() >= Some(revision) && it["damage"].is_null();
        let backup = until("a proof", async || self.list().into_iter().rfind(is_it)).await;
        Path::new(&self.location).join(backup["folder"].as_str().expect("a folder"))
    }

    /// Restores into a snapshot file; returns its revision and its keys.
    fn restore(&self, flags: &[&str]) -> Result<(i64, Vec<KeyValue>), String> {
        self.restore_with(flags, keys_of)
    }

    /// Restores into a snapshot file; returns its revision, and what `read` finds in it.
    fn restore_with<T>(&self, flags: &[&str], read: fn(&Path) -> T) -> Result<(i64, T), String> {
        let file = self.path("restored.db");
        let restored = self.run("restore", &[&[format!("--snapshot-file={file}").as_str()], flags].concat());
        assert_eq!(restored.is_ok(), Path::new(&file).exists(), "{restored:?}");
        let text = restored?;
        let revision = text.split_once("at revision ").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
        let found = read(Path::new(&file));
        fs::remove_file(file).expect("ours");
        Ok((revision.expect("a revision"), found))
    }

    /// Restores into a data directory, and starts its member.
    fn revive(&self, flags: &[&str]) -> Server {
        let server = Server::mechi(&[]);
        self.run("restore", &[&server.identity_flags().each_ref().map(String::as_str), flags].concat())
            .expect("it is restored");
        server.started()
    }
}

/// The keys that exist in a snapshot file of etcd.
fn keys_of(file: &Path) -> Vec<KeyValue> {
    let (database, has_sum) = snapshot::open(file).expect("a snapshot");
    assert!(has_sum);
    let bucket = database.bucket(schema::KEY).expect("readable").expect("a bucket of keys");
    let (mut entries, mut seen, mut keys) = (database.entries(&bucket), Seen::default(), BTreeMap::new());
    while let Some(entry) = entries.next(&mut seen).expect("readable") {
        let kv = KeyValue::decode(entry.value).expect("a record");
        match schema::Revision::decode(entry.key).expect("a revision").tombstone {
            true => keys.remove(&kv.key),
            false => keys.insert(kv.key.clone(), kv),
        };
    }
    keys.into_values().collect()
}

/// Now, in the form of `list`, which sorts as time does.
fn now() -> String {
    mechi_text::moment::time(SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as i64)
}

/// A time after all requests so far, and before all later ones.
async fn between_requests() -> String {
    let time = now();
    until("the next millisecond", async || now() > time).await;
    time
}

fn metric(server: &Server, name: &str) -> f64 {
    server.metric(&format!("mechi_backup_{name}"))
}

/// The objects of a backup whose names begin with `kind`, ascending.
fn objects(folder: &Path, kind: &str) -> Vec<PathBuf> {
    let is_object = |name: &str| name.starts_with(kind) && !name.ends_with(".part");
    files::named(folder, "").into_iter().filter(|path| is_object(files::name(path))).collect()
}

#[track_caller]
fn is_refused<T: std::fmt::Debug>(result: Result<T, String>, words: &str) {
    let text = result.expect_err(words);
    assert!(text.contains(words), "{words:?} is not in: {text}");
}
