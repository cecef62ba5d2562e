//! Measures one controller on two stacks: `mechi-controller` on a store, and kube-rs on kube-apiserver and a store.
//!
//! Both programs have the same commands. Both stores are filled directly, and the controller's writes are counted with
//! a watch of the store, so the benchmark adds no work for kube-apiserver.

use super::limits::{SETTLE_MAX, WINDOW_MAX};
use super::pods::connect;
use super::scenario::{Setting, check, sample};
use super::widget::{self, Observer, PREFIX, Progress, Widget};
use crate::process;
use crate::scenario::Sample;
use crate::servers::Servers;
use anyhow::{Context, Result, bail, ensure};
use mechi_controller::kv::Etcd;
use mechi_harness::certificates::Authority;
use mechi_harness::process::{Kind, Server};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// Pause between two changes of the open loop: 200 a second.
const PACE: Duration = Duration::from_millis(5);

/// Processes are idle if they take less than a tenth of a core for this long.
const IDLE: Duration = Duration::from_millis(200);

/// The programs of the other stack.
#[derive(Clone, Debug)]
pub struct KubeRs {
    /// The program in `benches/kube-rs`.
    pub widgets: PathBuf,
    /// kube-apiserver.
    pub apiserver: PathBuf,
}

/// A store that is full of widgets, and what else a controller needs.
struct Stack<'a> {
    program: &'a Path,
    /// The variable that tells the program where to connect.
    address: (&'static str, String),
    apiserver: Option<Server>,
    servers: &'a Servers,
}

impl<'a> Stack<'a> {
    /// Stores `count` widgets, whose status says `observed`. Also returns a watch of them.
    async fn open(setting: &'a Setting, servers: &'a Servers, count: usize, observed: u64) -> Result<(Self, Observer)> {
        let kv = Etcd::new(connect(servers.endpoints()).await?);
        let widget = json!({"spec": Widget::default(), "status": {"observed": observed}});

        let Some(kube_rs) = &setting.kube_rs else {
            let (prefix, value) = (format!("{PREFIX}widgets/"), widget.to_string());
            widget::fill(&kv, &prefix, count, |_| value.clone()).await?;
            let address = ("ENDPOINTS", servers.endpoints().join(","));
            let observer = Observer::new(&kv, &prefix).await?;
            return Ok((Self { program: &setting.widgets, address, apiserver: None, servers }, observer));
        };

        let prefix = "/registry/bench.example/widgets/default/";
        widget::fill(&kv, prefix, count, |n| custom_resource(n, widget.clone())).await?;
        let (apiserver, kubeconfig) = start_apiserver(&kube_rs.apiserver, servers)?;
        let address = ("KUBECONFIG", kubeconfig.display().to_string());
        let observer = Observer::new(&kv, prefix).await?;
        let stack = Self { program: &kube_rs.widgets, address, apiserver: Some(apiserver), servers };

        stack.finish(stack.start(&["install"])?).await?;
        Ok((stack, observer))
    }

    fn start(&self, words: &[&str]) -> Result<Program> {
        let mut command = Command::new(self.program);
        command.args(words).env(self.address.0, &self.address.1).stdin(Stdio::piped()).stdout(Stdio::piped());
        Ok(Program(command.spawn().with_context(|| format!("start {}", self.program.display()))?))
    }

    /// Starts the controller, and waits until it has filled its cache. It then waits for [`Program::release`].
    async fn load_controller(&self) -> Result<Program> {
        let mut controller = self.start(&["control"])?;
        let output = BufReader::new(controller.0.stdout.take().context("its output is a pipe")?);

        let line = tokio::time::timeout(SETTLE_MAX, tokio::task::spawn_blocking(|| output.lines().next())).await;
        let line = line.with_context(|| format!("the controller has not begun within {SETTLE_MAX:?}"))??;
        line.context("the controller has ended")??;
        Ok(controller)
    }

    /// Waits until a program has ended with success.
    async fn finish(&self, mut program: Program) -> Result<()> {
        let begun = Instant::now();
        loop {
            self.apiserver.iter().try_for_each(check)?;
            match program.0.try_wait()? {
                Some(status) if status.success() => return Ok(()),
                Some(status) => bail!("{} has ended with {status}", self.program.display()),
                None => ensure!(begun.elapsed() < SETTLE_MAX, "a program has not ended within {SETTLE_MAX:?}"),
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// The store's members, and kube-apiserver.
    fn server_pids(&self) -> Vec<u32> {
        self.servers.cluster.members.iter().chain(&self.apiserver).filter_map(Server::pid).collect()
    }

    async fn await_idle(&self, controller: &Program) -> Result<()> {
        let pids = [self.server_pids(), vec![controller.0.id()]].concat();
        let begun = Instant::now();
        loop {
            let clock = CpuClock::start(&pids)?;
            tokio::time::sleep(IDLE).await;
            if clock.elapsed()? < IDLE / 10 {
                return Ok(());
            }
            ensure!(begun.elapsed() < SETTLE_MAX, "the processes are still busy after {SETTLE_MAX:?}");
        }
    }
}

/// Reconciles `count` widgets that all need a write, or as many as [`WINDOW_MAX`] allows.
pub(super) async fn throughput(setting: &Setting, servers: &Servers, name: &str, count: usize) -> Result<Vec<Sample>> {
    let (stack, mut observer) = Stack::open(setting, servers, count, 0).await?;
    let started = Instant::now();
    let mut controller = stack.load_controller().await?;
    let loaded = sample(&format!("{name}_loaded"), started.elapsed().as_secs_f64() * 1e3);
    stack.await_idle(&controller).await?;

    let server_clock = CpuClock::start(&stack.server_pids())?;
    let controller_clock = CpuClock::start(&[controller.0.id()])?;
    let begun = Progress { count: 0, at: Instant::now() };
    controller.release()?;
    let (_, last) = observer.count(count, WINDOW_MAX, |event| widget::observed(event) == Some(1)).await?;
    if last.count == count {
        // Each write causes one more reconcile, which belongs to its cost.
        stack.await_idle(&controller).await?;
    }

    let each = |cpu: Duration| Some(cpu.as_secs_f64() * 1e6 / last.count as f64);
    let (server_us, client_us) = (each(server_clock.elapsed()?), each(controller_clock.elapsed()?));
    Ok(vec![Sample { metric: name.into(), value: last.rate_since(begun), server_us, client_us }, loaded])
}

/// Changes some of `count` reconciled widgets in an open loop. A latency counts from the time at which a change was
/// due, until the store's watch shows the controller's write.
pub(super) async fn latency(setting: &Setting, servers: &Servers, name: &str, count: usize) -> Result<Vec<Sample>> {
    let (stack, mut observer) = Stack::open(setting, servers, count, 1).await?;
    let mut controller = stack.load_controller().await?;
    controller.release()?;
    stack.await_idle(&controller).await?;

    let change_count = setting.scale.changes.min(count);
    let numbers = [change_count, count / change_count, PACE.as_micros() as usize].map(|number| number.to_string());
    let user = stack.start(&["change", &numbers[0], &numbers[1], &numbers[2]])?;

    let mut latency_us_by_due = BTreeMap::new();
    let observe = async {
        while latency_us_by_due.len() < change_count {
            let events = observer.next().await?;
            let now_us = SystemTime::now().duration_since(UNIX_EPOCH)?.as_micros() as u64;
            for due_us in events.iter().filter_map(widget::observed).filter(|serial| *serial > 1) {
                latency_us_by_due.entry(due_us).or_insert(now_us.saturating_sub(due_us));
            }
        }
        anyhow::Ok(())
    };
    tokio::try_join!(observe, stack.finish(user))?;

    // The first changes also open connections.
    let mut latencies_us: Vec<u64> = latency_us_by_due.into_values().skip(change_count / 10).collect();
    latencies_us.sort_unstable();
    let percentile = |percent: usize| {
        let latency_us = latencies_us[(latencies_us.len() * percent).div_ceil(100) - 1];
        sample(&format!("{name}_p{percent}"), latency_us as f64 / 1e3)
    };
    Ok(vec![percentile(50), percentile(99)])
}

/// A widget as kube-apiserver stores it. Without `managedFields`, it does not track them, which saves it work.
fn custom_resource(n: usize, mut widget: Value) -> String {
    widget["apiVersion"] = "bench.example/v1".into();
    widget["kind"] = "Widget".into();
    widget["metadata"] = json!({
        "name": widget::name(n), "namespace": "default", "generation": 1,
        "uid": format!("00000000-0000-4000-8000-{n:012}"), "creationTimestamp": "2027-01-01T00:00:00Z",
    });
    widget.to_string()
}

/// Starts a kube-apiserver that limits no requests. Returns it, and the path of an administrator's kubeconfig.
fn start_apiserver(program: &Path, servers: &Servers) -> Result<(Server, PathBuf)> {
    let home = servers.cluster.home().join("kube-apiserver");
    std::fs::create_dir_all(&home)?;
    let file = |name: &str, text: &str| {
        std::fs::write(home.join(name), text)?;
        anyhow::Ok(home.join(name).display().to_string())
    };

    let authority = Authority::new("bench");
    let issued = authority.issue("kube-apiserver", &["127.0.0.1"]);
    let (certificate, key) = (file("server.crt", &issued.certificate)?, file("server.key", &issued.key)?);
    let tokens = file("tokens", "admin,admin,1,system:masters\n")?;
    let stores: Vec<String> = servers.cluster.members.iter().map(Server::client_url).collect();

    let mut server = Server::at(Kind::Etcd, &home, &[]);
    server.name = "kube-apiserver".to_owned();
    server.program = Some(program.to_owned());
    let fixed = "--bind-address=127.0.0.1 --advertise-address=127.0.0.1 --endpoint-reconciler-type=none \
        --service-account-issuer=https://127.0.0.1 --service-cluster-ip-range=10.0.0.0/24 \
        --enable-priority-and-fairness=false --max-requests-inflight=0 --max-mutating-requests-inflight=0";
    let mut flags = vec![
        format!("--etcd-servers={}", stores.join(",")),
        format!("--secure-port={}", server.client_port),
        format!("--tls-cert-file={certificate}"),
        format!("--tls-private-key-file={key}"),
        format!("--token-auth-file={tokens}"),
        format!("--service-account-key-file={certificate}"),
        format!("--service-account-signing-key-file={key}"),
    ];
    flags.extend(fixed.split(' ').map(str::to_owned));
    server.command_line = Some(flags);
    server.spawn_only()?;

    let cluster = json!({
        "server": format!("https://{}", server.endpoint()), "certificate-authority": file("ca.crt", &authority.pem())?,
    });
    let kubeconfig = json!({
        "current-context": "bench",
        "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "admin"}}],
        "clusters": [{"name": "bench", "cluster": cluster}],
        "users": [{"name": "admin", "user": {"token": "admin"}}],
    });
    Ok((server, file("kubeconfig", &kubeconfig.to_string())?.into()))
}

/// A running controller or user. Dropping it kills the process.
struct Program(Child);

impl Program {
    /// Lets a controller begin its first reconcile.
    fn release(&mut self) -> Result<()> {
        Ok(self.0.stdin.as_mut().context("its input is a pipe")?.write_all(b"\n")?)
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// The CPU time of some processes. It adds up their threads, since the time of a whole process has steps of 10 ms.
struct CpuClock {
    pids: Vec<u32>,
    /// By thread id.
    at_start: BTreeMap<u32, process::Thread>,
}

impl CpuClock {
    fn start(pids: &[u32]) -> Result<Self> {
        let mut at_start = BTreeMap::new();
        for pid in pids {
            at_start.extend(process::threads(*pid)?);
        }
        Ok(Self { pids: pids.to_vec(), at_start })
    }

    fn elapsed(&self) -> Result<Duration> {
        let before = |id: &u32| self.at_start.get(id).map_or(Duration::ZERO, |thread| thread.cpu);
        Ok(Self::start(&self.pids)?.at_start.iter().map(|(id, thread)| thread.cpu.saturating_sub(before(id))).sum())
    }
}
