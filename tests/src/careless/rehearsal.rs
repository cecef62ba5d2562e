//! The takeover of an etcd cluster on tight disks, by the manual.
//!
//! The operator repeats `mechi prepare` while keys are rewritten, deleted and compacted, and goes on whatever it says.
//! The waiting member restarts at any moment. Compactions leave no history to judge, so the keys are compared with a
//! model.

use super::site::MUST_MAX;
use super::{Plan, past};
use anyhow::{Context, Result, ensure};
use mechi_harness::client::Client;
use mechi_harness::process::{Kind, Server, http_get};
use mechi_harness::rng::Rng;
use mechi_harness::small_disk::SmallDisk;
use mechi_harness::{command, oracle, wait};
use mechi_proto::etcdserverpb as pb;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use tokio::runtime::Runtime;

const DISK_MIB: u64 = 384;

/// What another program takes of a disk. etcd needs 140 MiB, so it always fits, a preparation fits beside the first two
/// of these, and a switch beside all but the last.
const FILLER_MIB: [u64; 6] = [0, 60, 90, 130, 170, 215];

/// The keys, and the bytes of a value, which does not compress.
const KEYS: u64 = 48;
const VALUE_BYTES: usize = 64 << 10;

/// How often each member is prepared, and how often the waiting one restarts, at most.
const ROUNDS_MAX: u64 = 3;

/// The longest time between two restarts, in milliseconds: a start and its preparation.
const PAUSE_MAX_MS: u64 = 1_200;

/// What a refusal for lack of space says.
const NO_ROOM: &str = "of free disk space";

/// Runs a plan's takeover; returns the number of acknowledged writes.
pub(super) fn run(plan: &Plan, mechi: &Path) -> Result<u64> {
    let mut rng = Rng::new(!plan.seed);
    let etcd = rng.pick(&[oracle::etcd_3_4(), oracle::etcd(), oracle::etcd_3_7("etcd")]).clone();
    let mut members = Server::group(plan.members, |_| Server::temporary(Kind::Etcd, &[]).expect("a folder"));
    let disks = members.iter_mut().map(|member| member.on_small_disk(DISK_MIB)).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;

    let mut run = Run {
        steps: vec![etcd.display().to_string()],
        has_passed: vec![false; plan.members],
        members,
        disks,
        runtime,
        rng,
        etcd,
        mechi: mechi.to_owned(),
        keys: BTreeMap::new(),
        writes: 0,
    };
    run.follow().map_err(|violation| anyhow::anyhow!("{violation:#}\n{plan:?}\n{}", run.record()))
}

struct Run {
    members: Vec<Server>,
    disks: Vec<SmallDisk>,
    runtime: Runtime,
    rng: Rng,
    etcd: PathBuf,
    mechi: PathBuf,
    /// Whether each member's last rehearsal has passed.
    has_passed: Vec<bool>,
    /// The model: each key with its value.
    keys: BTreeMap<String, Vec<u8>>,
    writes: u64,
    steps: Vec<String>,
}

impl Run {
    fn follow(&mut self) -> Result<u64> {
        let count = self.members.len();
        for n in 0..count {
            let mib = *self.rng.pick(&FILLER_MIB);
            self.steps.push(format!("fill {mib} MiB of machine {n}"));
            std::fs::write(self.filler(n), vec![0; (mib << 20) as usize])?;
            self.members[n].swap(&self.etcd);
        }
        for key in 0..KEYS {
            self.put(0, key);
        }

        for _ in 0..=self.rng.below(ROUNDS_MAX) {
            for n in 0..count {
                self.prepare(n)?;
            }
            self.age(0..count)?;
        }

        // Only with three members does etcd go on beside a waiting one.
        if count == 3 {
            self.wait_as_first()?;
        }
        for n in usize::from(count == 3)..count {
            self.replace(n)?;
            if n == 1 && self.rng.chance(70) {
                self.pause();
                self.replace(0)?;
            }
            if count == 3 {
                self.must_serve(0..n + 1)?;
            }
        }
        self.must_serve(0..count)?;
        Ok(self.writes)
    }

    /// Replaces the first of three members, which then waits, goes back to etcd, and restarts.
    fn wait_as_first(&mut self) -> Result<()> {
        if self.rng.chance(40) {
            self.start_waiting()?;
            self.steps.push("go back to etcd on machine 0".into());
            self.members[0].swap(&self.etcd);
            self.age(0..3)?;
        }

        self.start_waiting()?;
        for _ in 0..=self.rng.below(ROUNDS_MAX) {
            self.age(1..3)?;
            self.replace(0)?;
            self.pause();
        }
        Ok(())
    }

    fn start_waiting(&mut self) -> Result<()> {
        self.replace(0)?;
        self.must_reach(0, |member| member.log().contains("waits for 1 more"))
    }

    /// Runs `mechi prepare`. It may fail only for lack of space, and must then leave nothing behind.
    fn prepare(&mut self, n: usize) -> Result<()> {
        let member = &self.members[n];
        // A snapshot of a member that lags would be fine too, but its etcd must have the last compaction.
        self.runtime.block_on(member.call(async |mut client| client.get("any").await));
        let file = wait::blocking("a snapshot", || past::save(member));
        let mut prepare = Command::new(&member.wrapper[0]);
        prepare.args(&member.wrapper[1..]).arg(&self.mechi).arg("prepare").arg(file).args(member.arguments());
        let outcome = command::output(&mut prepare).result();
        self.steps.push(format!("prepare machine {n}: {outcome:?}"));

        self.has_passed[n] = outcome.is_ok();
        if let Err(said) = outcome {
            ensure!(said.contains(NO_ROOM), "O12: the rehearsal of machine {n} has failed");
            ensure!(!self.disks[n].path().join("unfinished-takeover").exists(), "O14: a failed preparation stays");
        }
        Ok(())
    }

    /// Rewrites and deletes keys through these members, which run etcd, and compacts all of that.
    fn age(&mut self, etcds: std::ops::Range<usize>) -> Result<()> {
        self.steps.push("rewrite, delete and compact".into());
        for _ in 0..KEYS / 2 {
            let key = self.rng.below(KEYS);
            self.put(etcds.start, key);
        }
        let deleted = name(self.rng.below(KEYS));
        let compact = async |mut client: Client| {
            client.delete(deleted.clone()).await?;
            let revision = client.put("last", "").await?;
            client.kv.compact(pb::CompactionRequest { revision, physical: true }).await
        };
        self.runtime.block_on(self.members[etcds.start].call(compact));
        self.keys.remove(&deleted);

        for n in etcds {
            let serves = wait::blocking_within(MUST_MAX, || is_healthy(&self.members[n]) || self.has_ended(n));
            ensure!(serves.is_ok() && !self.has_ended(n), "O14: the etcd of machine {n} has failed");
        }
        Ok(())
    }

    fn put(&mut self, n: usize, key: u64) {
        let value = self.rng.bytes(VALUE_BYTES);
        self.runtime.block_on(self.members[n].call(async |mut client| client.put(name(key), value.clone()).await));
        self.keys.insert(name(key), value);
        self.writes += 1;
    }

    /// Ends a member's process with SIGKILL or SIGTERM, and starts Mechi.
    fn replace(&mut self, n: usize) -> Result<()> {
        let is_orderly = self.rng.chance(50);
        self.steps.push(format!("{} machine {n}, and start Mechi", if is_orderly { "stop" } else { "kill" }));
        self.heed_refusal(n)?;
        if is_orderly && self.members[n].signal(15).is_ok() {
            drop(self.members[n].wait_exit(Duration::from_secs(2)));
        }
        self.members[n].swap(&self.mechi);
        Ok(())
    }

    /// Makes room if Mechi has refused to start for lack of it, which a rehearsal must have foretold.
    fn heed_refusal(&mut self, n: usize) -> Result<()> {
        if !self.has_ended(n) {
            return Ok(());
        }
        ensure!(!self.has_passed[n], "O14: machine {n} has ended, although its rehearsal has passed");
        ensure!(self.members[n].log().contains(NO_ROOM), "O6: machine {n} has ended");

        self.steps.push(format!("make room on machine {n}"));
        std::fs::remove_file(self.filler(n)).context("O6: it is refused on an empty disk")?;
        self.members[n].spawn_only()
    }

    /// Waits until a member that runs Mechi has reached a state, and makes room for each that is refused meanwhile.
    fn must_reach(&mut self, n: usize, has_reached: impl Fn(&Server) -> bool) -> Result<()> {
        let count = self.members.len();
        loop {
            let ended = || (0..count).find(|n| self.has_ended(*n));
            wait::blocking_within(MUST_MAX, || has_reached(&self.members[n]) || ended().is_some())
                .with_context(|| format!("O14: machine {n} neither waits nor serves"))?;
            let Some(ended) = ended() else { return Ok(()) };
            self.heed_refusal(ended)?;
        }
    }

    /// Checks that each of these members accepts a put, and has the model's keys.
    fn must_serve(&mut self, members: std::ops::Range<usize>) -> Result<()> {
        for n in members {
            self.must_reach(n, is_healthy)?;
            let key = self.rng.below(KEYS);
            self.put(n, key);

            let all = self.runtime.block_on(self.members[n].call(async |mut client| client.all().await)).kvs;
            let found = all.iter().filter(|kv| kv.key != "last").map(|kv| (&kv.key[..], &kv.value[..]));
            let wanted = self.keys.iter().map(|(key, value)| (key.as_bytes(), &value[..]));
            ensure!(found.eq(wanted), "O3: machine {n} has other keys than were written");
        }
        Ok(())
    }

    fn has_ended(&self, n: usize) -> bool {
        self.members[n].pid().is_none() || self.members[n].wait_exit(Duration::ZERO).is_ok()
    }

    /// Lets a start get to any of its steps.
    fn pause(&mut self) {
        let longest = *self.rng.pick(&[PAUSE_MAX_MS / 20, PAUSE_MAX_MS]);
        std::thread::sleep(Duration::from_millis(self.rng.below(longest)));
    }

    fn filler(&self, n: usize) -> PathBuf {
        self.disks[n].path().join("other-program")
    }

    /// All steps so far, and the end of each machine's log.
    fn record(&self) -> String {
        let mut text = self.steps.join("\n");
        for (n, member) in self.members.iter().enumerate() {
            text += &format!("\n=== machine {n}\n{}", member.log_tail());
        }
        text
    }
}

fn name(key: u64) -> String {
    format!("key-{key:02}")
}

fn is_healthy(member: &Server) -> bool {
    matches!(http_get(&member.endpoint(), "/health"), Ok((200, _)))
}
