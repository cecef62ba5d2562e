//! A member that cannot keep up turns its clients away, says why, and returns by itself. To the libraries for Go and
//! Python, that is no worse than its death.

use mechi_client::{Client, WatchOptions};
use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::fixtures::client_of;
use mechi_harness::process::{Kind, http, http_get};
use mechi_harness::wait::until;
use mechi_harness::wire::metric;
use mechi_harness::writers::{Rate, Writers};
use mechi_harness::{command, oracle};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const RATE: Rate = Rate { every: Duration::from_millis(50), give_up: Duration::from_secs(4) };

/// What a member logs when it steps out.
const STEPPED_OUT: &str = "has stepped out";

/// The time after a fault in which clients must have left the member.
const GRACE: Duration = Duration::from_secs(10);

/// The TTL of the leases that hold the clients' locks.
const TTL: Duration = Duration::from_secs(15);

/// How long the clients run after a fault. A lease that they could not renew would expire in this time.
const OBSERVATION: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Kill,
    HungDisk,
    FullDisk,
    SlowLink,
}

impl Fault {
    /// Starts three members that can suffer this fault.
    fn cluster(self) -> Cluster {
        let (shim, small_disks) = (self == Self::HungDisk, self == Self::FullDisk);
        let setup = Setup { shim, small_disks, ..Setup::new(Kind::Mechi, 3, &[]) };
        Cluster::prepare(&setup).and_then(Cluster::started).expect("they serve")
    }

    fn inject(self, cluster: &Cluster, n: usize) {
        match self {
            Self::Kill => assert!(cluster.kill(n).expect("kills"), "it was running"),
            Self::HungDisk => {
                cluster.shim(n).and_then(|shim| shim.slow_fsyncs(Duration::from_secs(15))).expect("slows");
            }
            Self::FullDisk => {
                let mut filler = std::fs::File::create(filler(cluster, n)).expect("creates");
                std::io::copy(&mut std::io::repeat(1), &mut filler).expect_err("the disk is small");
            }
            Self::SlowLink => {
                // From 5 s on, the members' connections time out, and the member is cut off.
                for from in (0..3).filter(|from| *from != n) {
                    cluster.link(from, n, |link| link.delay = Duration::from_secs(4));
                }
            }
        }
    }

    fn heal(self, cluster: &Cluster, n: usize) {
        match self {
            Self::Kill => cluster.spawn(n).expect("starts"),
            Self::HungDisk => cluster.shim(n).and_then(|shim| shim.heal()).expect("heals"),
            Self::FullDisk => std::fs::remove_file(filler(cluster, n)).expect("removes"),
            Self::SlowLink => cluster.heal(),
        }
    }
}

fn filler(cluster: &Cluster, n: usize) -> PathBuf {
    cluster.disk(n).expect("has one").join("filler")
}

/// Harms one follower of three members while clients use it, and heals it.
async fn check(fault: Fault, reason: &str) {
    let cluster = fault.cluster();
    let leader = cluster.leader().await.expect("there is one");
    let (harmed, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let endpoint = cluster.members[harmed].endpoint();
    let writers = Writers::start(&[cluster.members[leader].endpoint()], RATE).await.expect("connects");

    let watcher: Client = client_of(&cluster, &[harmed, other]).await;
    let mut watch = watcher.watch(WatchOptions::key("mark")).await.expect("watches");

    fault.inject(&cluster, harmed);
    until("it steps out", async || metric(&endpoint, "mechi_stepped_out") == Some(1.0)).await;

    // Clients that know all members notice nothing.
    for _ in 0..6 {
        for ctl in [oracle::etcd_3_7("etcdctl"), oracle::mechictl()] {
            let endpoints = [harmed, leader, other].map(|n| cluster.members[n].endpoint()).join(",");
            command::ctl(&ctl, &endpoints, "put mark 1").ok();
        }
    }
    let event = tokio::time::timeout(Duration::from_secs(60), watch.next()).await.expect("the watch has moved");
    assert!(!event.expect("open").expect("no error").events().is_empty());

    // Operators learn why.
    let (code, body) = http_get(&endpoint, "/readyz").expect("responds");
    assert!(code == 503 && body.contains("stepped out") && body.contains(reason), "{body}");
    cluster.members[harmed].log_with(STEPPED_OUT);
    let range = "POST /v3/kv/range HTTP/1.0\r\nContent-Length: 14\r\n\r\n{\"key\":\"YQ==\"}";
    assert!(http(&endpoint, range).is_err(), "a client of the gateway moves only if its connection fails");

    fault.heal(&cluster, harmed);
    until("it returns", async || cluster.members[harmed].mechictl("get mark").result()).await;
    assert!(writers.stop().await.expect("they end").iter().any(|write| write.is_acked));
    cluster.members[other].never_logged(STEPPED_OUT);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_whose_disk_hangs() {
    check(Fault::HungDisk, "disk").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_whose_disk_is_full() {
    check(Fault::FullDisk, "disk").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_whose_link_is_slow() {
    check(Fault::SlowLink, "behind its leader").await;
}

#[test]
fn go_and_python_clients_bear_a_full_or_hung_disk_like_a_kill() {
    compare_with_a_kill(&[Fault::FullDisk, Fault::HungDisk]);
}

/// Runs the clients under a kill and under each fault. The clusters run at once, and so under the same load.
fn compare_with_a_kill(faults: &[Fault]) {
    std::thread::scope(|scope| {
        let kill = scope.spawn(|| late_errors(Fault::Kill));
        let runs: Vec<_> = faults.iter().map(|fault| (fault, scope.spawn(|| late_errors(*fault)))).collect();

        let after_kill = kill.join().expect("the clients bear a kill");
        for (fault, run) in runs {
            let after_fault = run.join().expect("the clients bear the fault");
            for (errors, allowed) in after_fault.iter().zip(&after_kill) {
                assert!(errors.len() <= allowed.len(), "{fault:?}: {errors:?}, but after a kill {allowed:?}");
            }
        }
    });
}

/// Harms the follower that a Go and a Python client use, and checks their watches and locks. Returns each client's
/// errors after the [`GRACE`].
#[tokio::main(flavor = "current_thread")]
async fn late_errors(fault: Fault) -> [Vec<String>; 2] {
    let cluster = fault.cluster();
    let leader = cluster.leader().await.expect("there is one");
    let (harmed, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let harmed_id = cluster.status(harmed).await.expect("responds").header.expect("has one").member_id;

    // The clients know all members, but at first reach only one, so that their watches and keep-alives begin there.
    for n in [leader, other] {
        cluster.client_link(n, |link| link.is_cut = true);
    }
    let addresses = cluster.addresses();
    let endpoints = [harmed, leader, other].map(|n| addresses[n].endpoint.as_str()).join(",");
    let programs = Program::start_both(&endpoints);
    for program in &programs {
        for kind in RESPONSES {
            until(kind, async || program.responses(kind).iter().any(|response| response.member == harmed_id)).await;
        }
    }
    cluster.heal();

    let list_locks = || cluster.members[leader].mechictl("get --prefix /locks/ --keys-only").ok();
    let locks = list_locks();
    assert_eq!(locks.split_whitespace().count(), programs.len(), "{locks}");
    let writers = Writers::start(&[cluster.members[leader].endpoint()], RATE).await.expect("connects");

    assert_eq!(cluster.leader_now().await, Some(leader), "no verdict: the leader has changed by itself");

    // Filling a disk can take long, and a client may notice any fault before `inject` returns.
    let injection_began = Instant::now();
    fault.inject(&cluster, harmed);
    let harmed_at = Instant::now();
    tokio::time::sleep(OBSERVATION).await;

    assert!(writers.stop().await.expect("they end").iter().any(|write| write.is_acked));
    for n in [leader, other] {
        cluster.members[n].never_logged(STEPPED_OUT);
    }

    // The clients take their locks only once, so a key that exists now has existed throughout.
    assert_eq!(list_locks(), locks, "{fault:?}");

    let revision = cluster.status(leader).await.expect("responds").header.expect("has one").revision;
    for program in &programs {
        program.check_move(fault, harmed_id, injection_began, harmed_at);
        program.check_events(fault, revision).await;
    }

    let is_out = metric(&cluster.members[harmed].endpoint(), "mechi_stepped_out") == Some(1.0);
    assert!(is_out || fault == Fault::Kill, "{fault:?}: the member has not stepped out");
    programs.map(|program| program.errors_after(harmed_at + GRACE))
}

/// A running client. It prints `call MEMBER`, `renewal MEMBER` or `event MEMBER REVISION` for each response, with the
/// id of the member that sent it, and `error TEXT` for each failure. It ends when its input is closed.
struct Program {
    language: &'static str,
    _input: ChildStdin,
    /// Its output, with the time at which each line arrived.
    lines: Arc<Mutex<Vec<(Instant, String)>>>,
}

/// The first words of the lines that report a response.
const RESPONSES: [&str; 3] = ["call", "renewal", "event"];

struct Response {
    at: Instant,
    member: u64,
    /// Only an event has one.
    revision: Option<i64>,
}

impl Program {
    fn start_both(endpoints: &str) -> [Self; 2] {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients");
        let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join("stepout");

        // Several tests may get here at once.
        let mut build = Command::new("flock");
        build.current_dir(folder.join("go/stepout")).args(["main.go", "go", "build", "-o"]).arg(&program);
        command::output(&mut build).assert_success();

        let mut python = Command::new(oracle::dir().join("python/bin/python"));
        python.arg(folder.join("step_out_client.py"));
        [Self::start("Go", Command::new(program), endpoints), Self::start("Python", python, endpoints)]
    }

    fn start(language: &'static str, mut command: Command, endpoints: &str) -> Self {
        command.args([endpoints, &TTL.as_secs().to_string()]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = command.spawn().expect("it starts");
        let program = Self { language, _input: child.stdin.take().expect("piped"), lines: Arc::default() };

        let lines = program.lines.clone();
        std::thread::spawn(move || {
            for line in BufReader::new(child.stdout.take().expect("piped")).lines().map_while(Result::ok) {
                lines.lock().expect("no panic while locked").push((Instant::now(), line));
            }
            child.wait().expect("it ends");
        });
        program
    }

    /// The lines that begin with this word, without it.
    fn lines(&self, kind: &str) -> Vec<(Instant, String)> {
        let lines = self.lines.lock().expect("no panic while locked");
        lines.iter().filter_map(|(at, line)| Some((*at, line.strip_prefix(kind)?.trim().to_owned()))).collect()
    }

    fn responses(&self, kind: &str) -> Vec<Response> {
        let parse = |(at, line): (Instant, String)| {
            let (member, revision) = line.split_once(' ').unwrap_or((&line, ""));
            Response { at, member: member.parse().expect("an id"), revision: revision.parse().ok() }
        };
        self.lines(kind).into_iter().map(parse).collect()
    }

    fn errors_after(&self, start: Instant) -> Vec<String> {
        let late = self.lines("error").into_iter().filter(|(at, _)| *at > start);
        late.map(|(_, text)| format!("{}: {text}", self.language)).collect()
    }

    /// Checks that the watch has moved within the [`GRACE`], and that only the other members respond after it.
    fn check_move(&self, fault: Fault, harmed_id: u64, injection_began: Instant, harmed_at: Instant) {
        let case = format!("{fault:?}, {}", self.language);

        let moved = self.responses("event").into_iter().find(|event| event.member != harmed_id);
        assert!(moved.as_ref().is_none_or(|event| event.at >= injection_began), "{case}: it moved before the fault");
        let delay = moved.map(|event| event.at.saturating_duration_since(harmed_at));
        let errors = [harmed_at, harmed_at + GRACE].map(|start| self.errors_after(start).len());
        println!("{case}: the watch moved after {delay:.1?}; {} errors, {} of them late", errors[0], errors[1]);
        assert!(delay.is_some_and(|delay| delay <= GRACE), "{case}: the watch is silently behind");

        for kind in RESPONSES {
            let late: Vec<_> = self.responses(kind).into_iter().filter(|late| late.at > harmed_at + GRACE).collect();
            assert!(!late.is_empty(), "{case}: no {kind} after the grace");
            assert!(late.iter().all(|late| late.member != harmed_id), "{case}: a late {kind} of the harmed member");
        }
    }

    /// Checks that the watch gets each revision up to `last` once, and in order. Each write changes one key.
    async fn check_events(&self, fault: Fault, last: i64) {
        let revisions = || self.responses("event").iter().filter_map(|event| event.revision).collect::<Vec<_>>();
        until("the watch is up to date", async || revisions().contains(&last)).await;

        let misplaced = revisions().into_iter().zip(2..).find(|(found, wanted)| found != wanted);
        assert_eq!(misplaced, None, "{fault:?}, {}", self.language);
    }
}

mod long {
    use super::{Fault, STEPPED_OUT, compare_with_a_kill};
    use futures_util::future::join_all;
    use mechi_harness::cluster::Cluster;
    use mechi_harness::fill::{churn, fill};
    use mechi_harness::process::Kind;
    use std::time::{Duration, Instant};

    #[test]
    fn go_and_python_clients_bear_a_slow_link_like_a_kill() {
        compare_with_a_kill(&[Fault::SlowLink]);
    }

    /// 32 writers on each member put as fast as they can, and one follower also serves reads of the whole store.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_busy_but_healthy_cluster_never_steps_out() {
        let cluster = Cluster::direct(Kind::Mechi, None, 3, &[]).expect("they serve");
        let follower = (cluster.leader().await.expect("there is one") + 1) % 3;
        let mut reader = cluster.connect(follower).await.expect("connects");

        let began = Instant::now();
        let mut round = 0;
        while began.elapsed() < Duration::from_secs(60) {
            let writes = cluster.members.iter().map(async |member| {
                let endpoint = member.endpoint();
                tokio::join!(churn(&endpoint, 32, round), fill(&endpoint, round, 2_000, 100, |n| format!("small/{n}")));
            });
            let reads = async {
                for _ in 0..20 {
                    reader.all().await.expect("reads");
                }
            };
            tokio::join!(join_all(writes), reads);

            let revision = reader.status().await.expect("responds").header.expect("has one").revision;
            cluster.members[follower].mechictl(&format!("compact {revision}")).ok();
            round += 1;
        }

        println!("{round} rounds in {:.0?}", began.elapsed());
        for member in &cluster.members {
            member.never_logged(STEPPED_OUT);
        }
    }
}
