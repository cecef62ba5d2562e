//! The import of a killed etcd's directory equals what etcd has after a restart.

use super::rig::*;
use super::*;
use generate::Op;
use mechi_harness::fixtures::each_seed;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::Notify;

/// Histories that run at the same time: most of their time goes into starts.
const ROUNDS_AT_ONCE: usize = 3;

/// The requests before the kill are fewer than this.
const REQUESTS: u64 = 400;

const BUMP: i64 = 1_000_000;
const USERS: [&str; 2] = ["alice", "bob"];
const ROLES: [&str; 2] = ["one", "two"];
const PASSWORDS: [&str; 2] = ["secret", "other"];

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn random_histories_of_a_killed_etcd_are_imported_as_etcd_restarts_with_them() {
    let replayed: u64 = each_seed(size::seeds(4, 20), ROUNDS_AT_ONCE, round).await.iter().sum();
    println!("import: {replayed} requests came from WALs");
    assert!(replayed > 0 || size::chosen_seed().is_some(), "no WAL was needed");
}

/// One history; returns the number of requests that were only in the WAL.
async fn round(seed: u64) -> u64 {
    let mut rng = Rng::new(seed);
    // With few entries between two snapshots, a start reads only the end of the WAL.
    let has_snapshots = seed % 3 == 2;
    let etcd = start_etcd(if has_snapshots { &["--snapshot-count=20"] } else { &[] }).await;
    let mut history = History::begin(etcd.client().await, Rng::new(rng.next_u64())).await;
    let requests = rng.below(REQUESTS);
    let early = rng.below(requests + 1);
    history.run(early).await;
    let old = database(&etcd);
    history.run(requests - early).await;
    // The kill meets requests that are under way.
    let (due, more) = (Arc::new(Notify::new()), rng.below(20));
    let told = due.clone();
    let writer = tokio::spawn(async move {
        history.run(more).await;
        told.notify_one();
        history.run(REQUESTS).await;
    });
    due.notified().await;
    // Deletions make etcd write its database at once. Only an older database has them replayed, as after a slow disk.
    if has_snapshots {
        etcd.must_kill()
    } else {
        kill_with(&etcd, &old)
    }
    writer.await.expect("no panic");

    let (plain, bumped) =
        (Import::of(&etcd.data_dir(), &[]), Import::of(&etcd.data_dir(), &[&format!("--bump-revision={BUMP}")]));
    restart(&etcd).await;
    etcd.stop().expect("it runs");
    let restarted = Import::of(&etcd.data_dir(), &[]);
    restart(&etcd).await;
    let wanted = Seen::of(etcd.client().await).await;
    assert_eq!(Seen::of(plain.serve().await).await, wanted, "seed {seed}");
    assert_eq!(plain.cluster(), restarted.cluster(), "seed {seed}: the cluster depends on the WAL");

    let mut client = bumped.serve().await;
    let mut found = Seen::of(client.clone()).await;
    let old = pb::RangeRequest { key: "a".into(), revision: wanted.revision + BUMP - 1, ..Default::default() };
    assert!(client.kv.range(old).await.expect_err("too old").message().contains("compacted"), "seed {seed}");
    // A bump compacts the history.
    (found.revision, found.facts.hash) = (found.revision - BUMP, wanted.facts.hash);
    assert_eq!(found, wanted, "seed {seed}, with a bump");
    let replayed = plain.ran.said.lines().find(|line| line.contains("later requests"));
    replayed.and_then(|line| line.split(' ').next()?.parse().ok()).unwrap_or(0)
}

/// All that clients can learn of a server.
#[derive(Debug, PartialEq)]
struct Seen {
    revision: i64,
    /// Whether permissions are enforced, and the auth revision.
    auth: (bool, u64),
    /// For each user and password, whether they log in.
    logins: Vec<bool>,
    alarms: Vec<(u64, i32)>,
    facts: Facts,
}

impl Seen {
    /// Disables authentication and disarms the alarms on the way, since they hide the rest.
    async fn of(mut client: Client) -> Self {
        let status = client.auth.auth_status(pb::AuthStatusRequest {}).await.expect("a status").into_inner();
        client.auth.auth_enable(pb::AuthEnableRequest {}).await.ok();
        let mut logins = Vec::new();
        for (user, password) in USERS.iter().flat_map(|user| PASSWORDS.map(|password| (user, password))) {
            logins.push(log_in(&mut client, user, password).await.is_some());
        }
        let root = log_in(&mut client, "root", PASSWORDS[0]).await;
        client.auth.auth_disable(by(&root, pb::AuthDisableRequest {})).await.expect("root may");
        let alarms = client.alarms().await.expect("alarms");
        let mut alarms: Vec<_> = alarms.iter().map(|alarm| (alarm.member_id, alarm.alarm)).collect();
        alarms.sort_unstable();
        for &(member_id, alarm) in &alarms {
            let action = pb::alarm_request::AlarmAction::Deactivate.into();
            client.maintenance.alarm(pb::AlarmRequest { action, member_id, alarm }).await.expect("disarms");
        }
        // At the revision of a compaction, the hash would depend on when that ran.
        let revision = client.put("probe", "").await.expect("puts") - 1;
        let mut facts = Facts::of(&mut client).await;
        facts.keys.retain(|found| found.key != "probe");
        Self { revision, auth: (status.enabled, status.auth_revision), logins, alarms, facts }
    }
}

/// Random requests by several users. Many are refused, before the WAL or after it.
struct History {
    client: Client,
    rng: Rng,
    known: Known,
    /// The tokens of root and of the users.
    tokens: [Option<String>; 3],
    /// The revision of the key that guarded transactions count in.
    guard: i64,
}

impl History {
    async fn begin(mut client: Client, rng: Rng) -> Self {
        client.auth.user_add(new_user("root", PASSWORDS[0])).await.expect("adds");
        let grant = pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() };
        client.auth.user_grant_role(grant).await.expect("grants");
        Self { client, rng, known: Known { revision: 1, compacted: 0 }, tokens: Default::default(), guard: 0 }
    }

    async fn run(&mut self, requests: u64) {
        for _ in 0..requests {
            let token = self.tokens[if self.rng.chance(65) { 0 } else { 1 + self.rng.below(2) as usize }].clone();
            match self.rng.below(100) {
                0..=59 => self.write(&token).await,
                60..=69 => self.count(&token).await,
                70..=76 => self.alarm(&token).await,
                _ => self.administer(&token).await,
            }
        }
    }

    async fn write(&mut self, token: &Option<String>) {
        let op = generate::op(&mut self.rng, self.known);
        let Client { kv, lease, .. } = &mut self.client;
        let header = match op {
            _ if generate::may_crash_etcd(&op) => return,
            Op::Put(put) => kv.put(by(token, put)).await.map(|done| done.into_inner().header),
            Op::DeleteRange(delete) => kv.delete_range(by(token, delete)).await.map(|done| done.into_inner().header),
            Op::Txn(txn) => kv.txn(by(token, txn)).await.map(|done| done.into_inner().header),
            Op::Grant(grant) => lease.lease_grant(by(token, grant)).await.map(|done| done.into_inner().header),
            Op::Revoke(revoke) => lease.lease_revoke(by(token, revoke)).await.map(|done| done.into_inner().header),
            Op::Compact(compaction) => {
                if kv.compact(by(token, compaction)).await.is_ok() {
                    self.known.compacted = compaction.revision;
                }
                return;
            }
            Op::Range(_) | Op::TimeToLive(_) | Op::Leases | Op::HashKv(_) => return,
        };
        self.known.revision = self.known.revision.max(mechi_harness::client::revision(header.ok().flatten()));
    }

    /// A guarded transaction. After a failed guard, the next one expects the revision that was found.
    async fn count(&mut self, token: &Option<String>) {
        let txn = guarded("a/count", self.guard, &self.known.revision.to_string());
        let Ok(done) = self.client.kv.txn(by(token, txn)).await.map(tonic::Response::into_inner) else { return };
        self.guard = match &done.responses[0].response {
            Some(pb::response_op::Response::ResponseRange(found)) => found.kvs.first().map_or(0, |kv| kv.mod_revision),
            _ => mechi_harness::client::revision(done.header),
        };
    }

    async fn alarm(&mut self, token: &Option<String>) {
        let kind = if self.rng.chance(70) { pb::AlarmType::Nospace } else { pb::AlarmType::Corrupt };
        self.client.maintenance.alarm(by(token, alarm(kind, self.rng.chance(20)))).await.ok();
    }

    async fn administer(&mut self, token: &Option<String>) {
        let Self { client: Client { auth, .. }, rng, .. } = self;
        let (name, role) = (rng.pick(&USERS).to_string(), rng.pick(&ROLES).to_string());
        let password = rng.pick(&PASSWORDS).to_string();
        let ranges = [("a", "b"), ("a", "\0"), ("b", ""), ("\0", "\0"), ("b", "d"), ("c", "a")];
        let (key, range_end) = *rng.pick(&ranges);
        let (key, range_end) = (key.into(), range_end.into());
        match rng.below(20) {
            0..=2 => drop(auth.user_add(by(token, new_user(&name, &password))).await),
            3 => drop(auth.user_delete(by(token, pb::AuthUserDeleteRequest { name })).await),
            4 => {
                let change = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
                drop(auth.user_change_password(by(token, change)).await);
            }
            5..=6 => drop(auth.role_add(by(token, pb::AuthRoleAddRequest { name: role })).await),
            7 => drop(auth.role_delete(by(token, pb::AuthRoleDeleteRequest { role })).await),
            8..=10 => drop(auth.user_grant_role(by(token, pb::AuthUserGrantRoleRequest { user: name, role })).await),
            11 => drop(auth.user_revoke_role(by(token, pb::AuthUserRevokeRoleRequest { name, role })).await),
            12..=15 => {
                let perm = Some(authpb::Permission { perm_type: rng.below(4).min(2) as i32, key, range_end });
                let grant = pb::AuthRoleGrantPermissionRequest { name: role, perm };
                drop(auth.role_grant_permission(by(token, grant)).await);
            }
            16 => {
                let revoke = pb::AuthRoleRevokePermissionRequest { role, key, range_end };
                drop(auth.role_revoke_permission(by(token, revoke)).await);
            }
            17 => drop(auth.auth_disable(by(token, pb::AuthDisableRequest {})).await),
            _ => drop(auth.auth_enable(by(token, pb::AuthEnableRequest {})).await),
        }
        for (token, user) in self.tokens.iter_mut().zip(["root", USERS[0], USERS[1]]) {
            *token = match log_in(&mut self.client, user, PASSWORDS[0]).await {
                None => log_in(&mut self.client, user, PASSWORDS[1]).await,
                token => token,
            };
        }
    }
}

/// A killed etcd has acknowledged writes that are only in its log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_directory_of_a_killed_etcd_is_imported_with_every_acknowledged_write() {
    let mut behind = 0;
    for round in 0..3 {
        // A single member of etcd 3.5.1 may acknowledge a write before its WAL has it.
        let (etcd, mut client) = Server::newest(Kind::Etcd, &[]).connected().await;
        Import::of(&etcd.data_dir(), &[]).assert_refused("an etcd runs on");
        let done = Arc::new(AtomicU64::new(0));
        let count = done.clone();
        let writer = tokio::spawn(async move {
            while client.put("counter", (count.load(Relaxed) + 1).to_string()).await.is_ok() {
                count.fetch_add(1, Relaxed);
            }
        });
        until("a write", async || done.load(Relaxed) > 0).await;
        tokio::time::sleep(Duration::from_millis(700 + round * 130)).await;
        etcd.must_kill();
        writer.await.expect("no panic");
        let done = done.load(Relaxed);
        let imported = async |flags: &[&str]| {
            let counter = restored(Kind::Mechi, &etcd.data_dir(), flags).client().await.value("counter").await;
            counter.map_or(0, |text| text.parse::<u64>().expect("a number"))
        };
        let (found, kept) = (imported(&[]).await, imported(&["--without-log"]).await);
        assert!(found == done || found == done + 1, "{done} writes were acknowledged, {found} are there");
        assert!(kept <= found);
        behind += found - kept;
    }
    println!("backup: {behind} writes of three killed etcds were only in their logs");
    assert!(behind > 0, "no log was needed");
}
