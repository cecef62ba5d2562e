//! Certificates of many kinds, made by the Go program in `pki/`, and members that use them.

use mechi_harness::command;
use mechi_harness::port::Port;
use mechi_harness::process::{Kind, Server};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;
use tempfile::TempDir;

fn source(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/tls").join(name)
}

/// The folder of stored RSA keys, which are for these tests only.
pub(super) fn keys() -> PathBuf {
    source("keys")
}

/// Runs a program that must succeed; returns what it prints.
pub(super) fn run(command: &mut Command) -> String {
    command::output(command).ok()
}

/// The Go program.
pub(super) fn pki() -> Command {
    static PROGRAM: LazyLock<PathBuf> = LazyLock::new(|| {
        let program = Path::new(env!("CARGO_TARGET_TMPDIR")).join("pki");
        let files = ["main.go", "issue.go", "traits.go"];
        // Several test processes may get here at once.
        let mut build = Command::new("flock");
        build.current_dir(source("pki")).args(["main.go", "go", "build", "-o"]).arg(&program).args(files);
        run(&mut build);
        program
    });
    Command::new(&*PROGRAM)
}

/// A folder with `ca.pem`, `cert.pem` and `key.pem`.
pub(super) struct Case(pub(super) PathBuf);

impl Case {
    /// Makes a case for each list of traits, which are joined by `+`.
    pub(super) fn named<const N: usize>(names: [&str; N]) -> (TempDir, [Self; N]) {
        let home = tempfile::tempdir().expect("a folder");
        run(pki().arg("named").arg(home.path()).arg(keys()).args(names));
        let cases = names.map(|name| Self(home.path().join(name)));
        (home, cases)
    }

    pub(super) fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.0.join(name)).expect("the case has the file")
    }

    pub(super) fn flag(&self, flag: &str, name: &str) -> String {
        format!("--{flag}={}", self.0.join(name).display())
    }

    /// The flags of a member's own certificate; `prefix` is `peer-` or empty.
    pub(super) fn own(&self, prefix: &str) -> [String; 2] {
        [self.flag(&format!("{prefix}cert-file"), "cert.pem"), self.flag(&format!("{prefix}key-file"), "key.pem")]
    }

    /// The flags by which a member trusts the case's CAs.
    pub(super) fn trusted(&self, prefix: &str) -> [String; 2] {
        [self.flag(&format!("{prefix}trusted-ca-file"), "ca.pem"), format!("--{prefix}client-cert-auth")]
    }
}

/// A member alone, with TLS for clients beside a plain URL.
pub(super) struct Member {
    pub(super) server: Server,
    pub(super) port: Port,
}

impl Member {
    /// Describes it; with `--peer-cert-file` among the flags, its peer URL has TLS.
    pub(super) fn new(kind: Kind, flags: &[[String; 2]]) -> Self {
        let port = Port::keep();
        let quick =
            ["--heartbeat-interval=20", "--election-timeout=200", "--unsafe-no-fsync", "--enable-grpc-gateway=false"];
        let mut server = Server::newest(kind, &quick);
        server.flags.extend(flags.concat());
        server.flags.push(format!("--listen-client-urls=http://{},https://127.0.0.1:{port}", server.endpoint()));
        server.flags.push(format!("--advertise-client-urls=https://127.0.0.1:{port}"));
        server.has_peer_tls = server.flags.iter().any(|flag| flag.starts_with("--peer-cert-file"));
        Self { server, port }
    }

    pub(super) fn start(kind: Kind, flags: &[[String; 2]]) -> Self {
        let member = Self::new(kind, flags);
        member.server.spawn().expect("it starts");
        member
    }

    /// Enables authentication. Each of these users may read the key that is its name.
    pub(super) fn add_users(&self, users: &[&str]) {
        let mut lines = vec!["user add root --no-password".to_owned(), "user grant-role root root".to_owned()];
        for user in users {
            lines.push(format!("user add {user} --no-password"));
            lines.push(format!("role add {user}"));
            lines.push(format!("role grant-permission {user} read {user}"));
            lines.push(format!("user grant-role {user} {user}"));
        }
        for line in lines.iter().map(String::as_str).chain(["auth enable"]) {
            self.server.mechictl(line).ok();
        }
    }

    /// mechictl or etcdctl, which trusts the CAs of a case and calls this member by the case's host.
    pub(super) fn ctl(&self, program: PathBuf, case: &Case) -> Command {
        let mut command = Command::new(program);
        command.arg(format!("--endpoints=https://{}:{}", case.read("host"), self.port));
        command.args([&case.flag("cacert", "ca.pem"), "--dial-timeout=60s", "--command-timeout=60s"]);
        command
    }

    /// The verdicts on these cases as clients.
    pub(super) fn on_clients(&self, cases: &[Case]) -> Vec<String> {
        let mut command = pki();
        command.args(["client", &format!("127.0.0.1:{}", self.port)]).args(cases.iter().map(|case| &case.0));
        run(&mut command).lines().map(str::to_owned).collect()
    }

    /// The verdicts on these cases as members that connect from an address.
    pub(super) fn on_peers(&self, from: &str, cases: &[Case]) -> Vec<String> {
        let mut command = pki();
        command.args(["peer", &format!("127.0.0.1:{}", self.server.peer_port), from]);
        run(command.args(cases.iter().map(|case| &case.0))).lines().map(str::to_owned).collect()
    }
}
