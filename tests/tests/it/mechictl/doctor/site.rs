//! Three members with TLS and continuous backups, and an operator's shell that can type the doctor's commands.

use mechi_harness::cluster::shim::Shim;
use mechi_harness::cluster::{Cluster, Setup};
use mechi_harness::command::{self, Ran};
use mechi_harness::port::Port;
use mechi_harness::process::{Kind, Server};
use mechi_harness::{oracle, wait};
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

pub(super) const DAY_NANOS: i64 = 86_400 * 1_000_000_000;

/// The quota holds 13 of the values that [`Shell::put_large`] writes.
pub(super) const QUOTA: &str = "--quota-backend-bytes=2000000";

/// Between two runs of the doctor, which would otherwise keep a core busy.
const POLL_PAUSE: Duration = Duration::from_millis(400);

/// The variables of a shell that has the programs of this build on its path.
#[derive(Clone)]
pub(super) struct Shell(pub(super) BTreeMap<&'static str, String>);

impl Shell {
    pub(super) fn at(endpoints: &str) -> Self {
        let programs = oracle::mechictl().parent().expect("it is in a folder").display().to_string();
        let path = format!("{programs}:{}", std::env::var("PATH").expect("there is a path"));
        Self(BTreeMap::from([("PATH", path), ("ETCDCTL_ENDPOINTS", endpoints.to_owned())]))
    }

    pub(super) fn run(&self, line: &str) -> Ran {
        command::output(Command::new("sh").args(["-c", line]).env_clear().envs(&self.0))
    }

    /// Runs a command with a time limit for a busy machine; it must succeed.
    pub(super) fn must(&self, line: &str) -> String {
        self.run(&format!("export ETCDCTL_COMMAND_TIMEOUT=60s ETCDCTL_DIAL_TIMEOUT=60s; {line}")).ok()
    }

    pub(super) fn put_large(&self, key: &str) -> Ran {
        self.run(&format!("head -c 150000 /dev/zero | mechictl put --command-timeout=60s {key}"))
    }

    /// Writes the keys until the store refuses one.
    pub(super) fn fill_quota(&self, key: impl Fn(usize) -> String) {
        let refused = (0..100).map(|n| self.put_large(&key(n))).find(|put| !put.is_done);
        refused.expect("the quota is reached").fails_with("database space exceeded");
    }

    /// The doctor's findings. Its exit code must agree with them.
    pub(super) fn findings(&self, flags: &str) -> Vec<Value> {
        let ran = self.run(&format!("mechictl doctor -w json {flags}"));
        let report: Value = serde_json::from_str(&ran.out).expect(&ran.said);
        let findings = report["findings"].as_array().expect("it lists findings").clone();

        assert_eq!(ran.code, Some(i32::from(!findings.is_empty())), "{}", ran.said);
        assert_eq!(report["healthy"], findings.is_empty());
        assert!(!ran.out.contains("sudo "), "no step guesses the installation: {}", ran.out);
        findings
    }

    /// Waits until the doctor's findings are as wanted. Members need a moment to notice a trouble, and its end.
    pub(super) fn wait_for(&self, what: &str, is_wanted: impl Fn(&[Value]) -> bool) -> Vec<Value> {
        wait::blocking(what, || {
            let findings = self.findings("");
            if is_wanted(&findings) {
                return Ok(findings);
            }
            std::thread::sleep(POLL_PAUSE);
            Err(Value::from(findings).to_string())
        })
    }

    pub(super) fn wait_until_healthy(&self) {
        self.wait_for("the doctor finds nothing", <[Value]>::is_empty);
    }

    /// Waits until a command fails with this cause on standard error.
    pub(super) fn explains(&self, line: &str, cause: &str) -> Ran {
        wait::blocking(&format!("{line} names {cause:?}"), || {
            let ran = self.run(&format!("mechictl --command-timeout=1s {line}"));
            let is_named = ran.err.lines().any(|line| line.starts_with("Cause: ") && line.contains(cause));
            if is_named && !ran.is_done { Ok(ran) } else { Err(ran.said) }
        })
    }
}

pub(super) struct Site {
    pub(super) cluster: Cluster,
    pub(super) shell: Shell,
    /// A port at which no member ever listens.
    pub(super) unused_port: Port,
    /// The clock of `mechi certs`.
    issuer: Shim,
}

impl Site {
    pub(super) fn start(has_small_disks: bool) -> Self {
        let flags = [QUOTA, "--bcrypt-cost=4", "--backup-interval=1s", "--client-cert-auth"];
        let setup = Setup { shim: true, small_disks: has_small_disks, ..Setup::new(Kind::Mechi, 3, &flags) };
        let mut cluster = Cluster::prepare(&setup).expect("the members are prepared");
        let home = cluster.home().display().to_string();
        std::fs::create_dir(cluster.home().join("backups")).expect("the folder is new");

        for member in &mut cluster.members {
            let own = format!("{home}/certs/members/{}", member.name);
            member.tls_port = Some(Port::keep());
            member.flags.extend([
                format!("--cert-file={own}/server.crt"),
                format!("--key-file={own}/server.key"),
                format!("--trusted-ca-file={own}/clients-ca.crt"),
                format!("--backup-to={home}/backups"),
            ]);
        }

        let mut shell = Shell::at(&Vec::from_iter(cluster.members.iter().map(Server::client_url)).join(","));
        shell.0.insert("ETCDCTL_CACERT", format!("{home}/certs/clients/root/members-ca.crt"));
        shell.0.insert("ETCDCTL_CERT", format!("{home}/certs/clients/root/client.crt"));
        shell.0.insert("ETCDCTL_KEY", format!("{home}/certs/clients/root/client.key"));

        let issuer = Shim::create(cluster.home().join("issuer")).expect("the file is new");
        let site = Self { cluster, shell, unused_port: Port::keep(), issuer };
        site.certs(400, "init");
        site.certs(10, "add-client root");
        for n in 0..3 {
            site.certs(10, &format!("add-member {} --hosts 127.0.0.1", site.cluster.name(n)));
            site.cluster.spawn_only(n).expect("the member starts");
        }

        site.shell.wait_until_healthy();
        site
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.cluster.home().join(name)
    }

    /// Runs `mechi certs` as of so many days ago. Its certificates last for 365 days.
    pub(super) fn certs(&self, days_ago: i64, line: &str) {
        self.issuer.shift_clock(-days_ago * DAY_NANOS).expect("the file is writable");

        let mut certs = Command::new(oracle::mechi());
        certs.arg("certs").args(line.split(' ')).current_dir(self.cluster.home());
        command::output(certs.envs(self.issuer.env(&self.path("shim.so")))).ok();
    }

    /// Replaces the files in a folder such as `clients/root`.
    pub(super) fn reissue(&self, folder: &str, days_ago: i64, line: &str) {
        std::fs::remove_dir_all(self.path("certs").join(folder)).expect("the folder exists");
        self.certs(days_ago, line);
    }

    pub(super) fn shim(&self, n: usize) -> &Shim {
        self.cluster.shim(n).expect("each member has one")
    }

    pub(super) fn kill(&self, n: usize) {
        assert!(self.cluster.kill(n).expect("it is a child"), "the member had ended before");
    }

    /// Follows a step: types its command, or does on its machines what it says.
    pub(super) fn follow(&self, step: &Value) {
        let machines = step["machines"].as_array().expect("the step lists machines");
        if machines.is_empty() {
            self.shell.must(step["command"].as_str().expect("the step has a command"));
        }

        for machine in machines {
            let is_meant = |member: &Server| *machine == member.name || *machine == member.client_url();
            let n = self.cluster.members.iter().position(is_meant).expect("the step names a member");
            match step["text"].as_str().expect("the step has a text") {
                text if text.starts_with("Start it") => self.cluster.spawn_only(n).expect("the member starts"),
                text if text.contains("restart it") => {
                    self.kill(n);
                    self.cluster.spawn_only(n).expect("the member starts");
                }
                "Synchronize the clock" => self.shim(n).shift_clock(0).expect("the file is writable"),
                other => panic!("{other} ends no trouble"),
            }
        }
    }
}

/// The steps of a finding that have a command.
pub(super) fn commands(finding: &Value) -> Vec<&Value> {
    let steps = finding["steps"].as_array().expect("a finding has steps");
    steps.iter().filter(|step| step["command"].is_string()).collect()
}

/// Whether a finding has this cause, and these words in its text or its steps.
pub(super) fn is(finding: &Value, cause: &str, words: &str) -> bool {
    finding["cause"] == cause && finding.to_string().contains(words)
}
