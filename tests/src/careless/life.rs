//! Sets a cluster up as the manual says, and ages it.

use super::load::{LEASE, Load};
use super::manual::page;
use super::operator::Operator;
use super::site::MUST_MAX;
use super::{Plan, Procedure, Slip};
use anyhow::{Context, Result, ensure};
use mechi_harness::client::Client;
use mechi_harness::wait;
use mechi_proto::etcdserverpb as pb;
use tonic::Code;

/// The sections of the manual that begin every sequence.
pub(super) const SET_UP: [&str; 6] = [
    "tls.md#make-certificates",
    "cluster.md#2-distribute-certificates",
    "cluster.md#4-start",
    "cluster.md#5-connect",
    "users.md#enable-authentication",
    "users.md#give-an-application-a-prefix",
];

/// The size of the history that a compaction and a merge remove: so many values of so many bytes.
const HISTORY: (usize, usize) = (24, 64 << 10);

const LEASED: &str = "/app/leased";

impl Operator {
    /// Founds a cluster with TLS and users, gives it a past, and starts its clients.
    pub(super) fn move_in(&mut self, plan: &Plan) -> Result<()> {
        let is_etcd = plan.steps[0].0 == Procedure::Import;
        if is_etcd {
            self.install_etcd();
        } else if plan.steps[0].0 == Procedure::Upgrade {
            self.install_release()?;
        }
        self.set_up(plan)?;
        self.tidy()?;
        self.age(is_etcd)?;
        let endpoints = (0..self.site.machines.len()).map(|n| self.site.endpoint(n)).collect();
        let credentials = self.site.credentials("app");
        self.judge.load = Some(Load::start(&self.site.runtime, endpoints, credentials, plan.conditions.has_bursts));
        for n in 0..if plan.conditions.is_large { 70 } else { 0 } {
            let value: Vec<u8> = (0..1 << 17).flat_map(|_| self.rng.next_u64().to_le_bytes()).collect();
            self.put(&format!("/large/{n}"), &value)?;
        }
        if plan.members > 2 && !is_etcd { self.replace(Slip::NoPause) } else { Ok(()) }
    }

    fn set_up(&mut self, plan: &Plan) -> Result<()> {
        let [certificates, distribute, start, connect, users @ ..] = SET_UP;
        self.run(certificates, 0, &[])?;
        for name in (4..=self.site.machines.len()).map(|n| format!("m{n}")) {
            self.run_some(certificates, 1..2, 0, &[("m1", &name)])?;
        }
        self.run_some(certificates, 4.., 0, &[("root", "app")])?;
        self.run(distribute, 0, &[])?;
        let (page, home) = (page::text("cluster.md")?, self.site.path("certs").display().to_string());
        let founders: Vec<usize> = (0..if plan.is_grown { 1 } else { plan.members }).collect();
        let cluster = self.site.initial_cluster(&founders);
        for (n, machine) in self.site.machines.iter_mut().enumerate() {
            let flag = |line: &str| {
                let (name, value) = line.strip_prefix("ETCD_")?.split_once('=')?;
                let value = value.replace("/etc/mechi/certs/members/m1", &format!("{home}/members/m{}", n + 1));
                let name = name.to_lowercase().replace('_', "-");
                (name.ends_with("-file") || name.ends_with("-auth")).then(|| format!("--{name}={value}"))
            };
            (machine.tls_flags, machine.cluster) = (page.lines().filter_map(flag).collect(), cluster.clone());
        }
        founders.iter().try_for_each(|n| self.run(start, *n, &[]).map(drop))?;
        founders.iter().try_for_each(|n| self.site.must_serve(*n))?;
        self.run(connect, 0, &[])?;
        users.iter().try_for_each(|section| self.run(section, 0, &[]).map(drop))?;
        (founders.len()..plan.members).try_for_each(|n| self.site.grow(0, n))
    }

    /// Overwrites, restarts and compacts, until each member has merged its database.
    fn age(&mut self, is_etcd: bool) -> Result<()> {
        (0..HISTORY.0).try_for_each(|_| self.put("/history", &[b'h'; HISTORY.1]).map(drop))?;
        self.restart(Slip::None)?;
        self.compact()?;
        for n in self.machines().into_iter().filter(|_| !is_etcd) {
            let is_aged = || {
                let stored = self.metric(n, "mechi_store_live_bytes")? + self.metric(n, "mechi_store_dead_bytes")?;
                ensure!(stored < (HISTORY.0 * HISTORY.1 / 2) as f64, "the database has {stored} bytes");
                Ok(())
            };
            wait::blocking_within(MUST_MAX, is_aged).with_context(|| format!("machine {n} does not age"))?;
        }
        let (via, (id, ttl)) = (self.machines()[0], LEASE);
        self.site.must(via, async |mut client, _| {
            // An earlier attempt may have granted it.
            let _ = client.lease.lease_grant(pb::LeaseGrantRequest { id, ttl }).await;
            client.kv.put(pb::PutRequest { key: LEASED.into(), lease: id, ..Default::default() }).await
        })?;
        self.judge.owe(LEASED);
        Ok(())
    }

    /// Puts through a member; returns the revision.
    pub(super) fn put(&self, key: &str, value: &[u8]) -> Result<i64> {
        self.site.must(self.machines()[0], async |mut client, _| client.put(key.to_owned(), value.to_vec()).await)
    }

    /// Compacts the whole history.
    pub(super) fn compact(&self) -> Result<()> {
        let compact = async |mut client: Client, _| {
            let revision = client.put("/compacted", "").await?;
            client.kv.compact(pb::CompactionRequest { revision, physical: false }).await
        };
        self.site.must(self.machines()[0], compact).map(drop)
    }

    /// Checks that the users, the permissions and the lease are as they were set up.
    pub(super) fn check_rights(&self, via: usize) -> Result<()> {
        let (endpoint, credentials) = (self.site.endpoint(via), self.site.credentials("app"));
        let check = async |mut root: Client, _| {
            let users = root.auth.user_list(pb::AuthUserListRequest {}).await?.into_inner().users;
            let lease = root.get(LEASED).await?.kvs.pop().map(|found| found.lease);
            let app = Client::connect_tls(&endpoint, &credentials).await;
            let mut app = app.map_err(|error| tonic::Status::unavailable(error.to_string()))?;
            let mut may_read = async |key: &'static str| match app.get(key).await {
                Err(refusal) if refusal.code() == Code::PermissionDenied => Ok(false),
                other => other.map(|_| true),
            };
            Ok((users, lease, [may_read("/app/x").await?, may_read("/x").await?]))
        };
        let (users, lease, may_read) = self.site.must(via, check)?;
        ensure!(users == ["app", "root"], "O8: the users are {users:?}");
        ensure!(may_read == [true, false], "O8: app may read inside and outside its prefix: {may_read:?}");
        ensure!(lease == Some(LEASE.0), "O8: the leased key has the lease {lease:?}");
        Ok(())
    }
}
