//! The operations that copy all data: a snapshot, its restore, and a new member.

use super::Bench;
use super::interfaces::output;
use crate::process;
use crate::servers::FLAGS;
use anyhow::{Context, Result, ensure};
use mechi_harness::client::{Client, revision};
use mechi_harness::process::{Kind, Server, initial_cluster};
use mechi_proto::etcdserverpb as pb;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// How long a new server may take until it has all data, the time limit of one question, and the pause between two.
const READY_MAX: Duration = Duration::from_secs(120);
const QUESTION_MAX: Duration = Duration::from_secs(1);
const READY_PAUSE: Duration = Duration::from_millis(20);

impl Bench<'_> {
    pub(super) async fn copy(&mut self) -> Result<()> {
        let newest = revision(self.client.get("none").await?.header);
        self.save_and_restore(newest).await?;
        self.add_member(newest).await
    }

    async fn save_and_restore(&mut self, newest: i64) -> Result<()> {
        let restored = self.other_server()?;
        let file = restored.home.join("snapshot");
        let mut save = Command::new(self.programs.mechictl());
        save.arg(format!("--endpoints={}", self.endpoint())).args(["snapshot", "save"]).arg(&file);
        self.watch.time("mechictl: snapshot save", async { output(&mut save) }).await?;

        let mut restore = Command::new(match self.kind {
            Kind::Mechi => self.programs.mechictl(),
            Kind::Etcd => self.programs.etcdutl(),
        });
        restore.args(["snapshot", "restore"]).arg(&file).args(restored.identity_flags());
        let restore_and_start = async {
            let cpu = cpu_of_run(&mut restore)?;
            start(&restored, newest).await.map(|pid| (cpu, pid))
        };
        let (cpu, pid) = self.watch.time("restore, until the first read", restore_and_start).await?;
        self.watch.add_cpu(cpu + self.watch.quiet_cpu(pid).await?);
        Ok(())
    }

    async fn add_member(&mut self, newest: i64) -> Result<()> {
        let mut learner = self.other_server()?;
        learner.flags.push("--initial-cluster-state=existing".into());
        learner.initial_cluster = Some(initial_cluster([&self.servers.cluster.members[0], &learner]));

        let cluster = &mut self.client.cluster;
        let add = async {
            let request = pb::MemberAddRequest { peer_ur_ls: vec![learner.peer_url()], is_learner: true };
            let member = cluster.member_add(request).await?.into_inner().member.context("no member")?;
            start(&learner, newest).await.map(|pid| (member.id, pid))
        };
        let (id, pid) = self.watch.time("new member, until it has caught up", add).await?;
        self.watch.add_cpu(self.watch.quiet_cpu(pid).await?);

        self.client.cluster.member_remove(pb::MemberRemoveRequest { id }).await?;
        Ok(())
    }

    fn other_server(&self) -> Result<Server> {
        let mut server = Server::temporary(self.kind, &FLAGS)?;
        server.name = "other".into();
        server.program = Some(self.programs.of(self.kind).into());
        Ok(server)
    }
}

/// Starts a server, and waits until it has the revision `newest`. Returns its process id.
async fn start(server: &Server, newest: i64) -> Result<u32> {
    let has_caught_up = async || {
        let request = pb::RangeRequest { key: "none".into(), serializable: true, ..Default::default() };
        let response = Client::connect(&server.endpoint()).await?.kv.range(request).await?;
        anyhow::Ok(revision(response.get_ref().header) >= newest)
    };

    server.spawn_only()?;
    let began = Instant::now();
    while !matches!(tokio::time::timeout(QUESTION_MAX, has_caught_up()).await, Ok(Ok(true))) {
        ensure!(began.elapsed() < READY_MAX, "it has not caught up in {READY_MAX:?}:\n{}", server.log_tail());
        tokio::time::sleep(READY_PAUSE).await;
    }
    server.pid().context("the server has ended")
}

/// Runs a command that must succeed, and returns its CPU time.
fn cpu_of_run(command: &mut Command) -> Result<Duration> {
    let log = tempfile::NamedTempFile::new()?;
    let mut child =
        command.stdout(Stdio::null()).stderr(log.reopen()?).spawn().with_context(|| format!("{command:?}"))?;

    // A process keeps its clock until it is reaped.
    waitid(WaitId::Pid(Pid::from_child(&child)), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)?;
    let cpu = process::cpu(child.id());
    ensure!(child.wait()?.success(), "{command:?}: {}", std::fs::read_to_string(log.path())?);
    cpu
}
