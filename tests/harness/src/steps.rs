//! Convenience methods on [`Server`] for tests. Each panics if it fails.

use crate::certificates::{Authority, replace};
use crate::client::Client;
use crate::cluster::member_name;
use crate::command::{self, Ran};
use crate::oracle;
use crate::port::Port;
use crate::process::{Kind, Server, initial_cluster};
use crate::wait::{self, SOON};
use std::path::Path;
use std::process::ExitStatus;
use std::time::Duration;

/// The time limit of one attempt of [`Server::call`]: etcd never answers a request that came while it had no leader.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

impl Server {
    /// Configures a Mechi member of this build in a temporary folder, without starting it.
    pub fn mechi(flags: &[&str]) -> Self {
        Self::temporary(Kind::Mechi, flags).expect("a temporary folder")
    }

    /// Configures a member of this build or of etcd 3.7.5 in a temporary folder, without starting it.
    pub fn newest(kind: Kind, flags: &[&str]) -> Self {
        let mut server = Self::temporary(kind, flags).expect("a temporary folder");
        server.program = Some(oracle::newest(kind));
        server
    }

    /// Creates `count` servers with `configure`, and makes them the initial members `m1`, `m2` and so on of one
    /// cluster. Does not start them.
    pub fn group(count: usize, configure: impl FnMut(usize) -> Self) -> Vec<Self> {
        let mut members: Vec<Self> = (0..count).map(configure).collect();
        for (n, member) in members.iter_mut().enumerate() {
            member.name = member_name(n);
        }

        let all = initial_cluster(&members);
        for member in &mut members {
            member.initial_cluster = Some(all.clone());
        }
        members
    }

    /// Configures the server to serve clients with TLS, using a new certificate for `hosts`. If its flags include
    /// `--client-cert-auth`, it trusts client certificates from `authority`.
    pub fn certify(&mut self, authority: &Authority, hosts: &[&str]) {
        authority.issue("server", hosts).write(&self.home, "server");
        replace(&self.home.join("ca.crt"), &authority.pem());

        let home = self.home.display();
        self.flags.extend([format!("--cert-file={home}/server.crt"), format!("--key-file={home}/server.key")]);
        if self.flags.iter().any(|flag| flag == "--client-cert-auth") {
            self.flags.push(format!("--trusted-ca-file={home}/ca.crt"));
        }
        self.tls_port = Some(Port::keep());
    }

    /// Starts the server, and waits until it serves.
    pub fn started(self) -> Self {
        self.spawn().expect("the server starts");
        self
    }

    /// Starts the server, and connects a client to it.
    pub async fn connected(self) -> (Self, Client) {
        let server = self.started();
        let client = server.client().await;
        (server, client)
    }

    /// A new connection.
    pub async fn client(&self) -> Client {
        Client::connect(&self.endpoint()).await.expect("the server answers")
    }

    /// Repeats a call, each time on a new connection, until it succeeds.
    pub async fn call<T>(&self, call: impl AsyncFn(Client) -> Result<T, tonic::Status>) -> T {
        let attempt = async || anyhow::Ok(call(Client::connect(&self.endpoint()).await?).await?);
        let what = format!("a call to {} succeeds", self.name);
        wait::until(&what, async || tokio::time::timeout(ATTEMPT_TIMEOUT, attempt()).await?).await
    }

    /// Runs `mechictl` with the words of `line`, and with time limits for a busy machine.
    pub fn mechictl(&self, line: &str) -> Ran {
        command::ctl(oracle::mechictl(), &self.endpoint(), &format!("--dial-timeout=60s --command-timeout=60s {line}"))
    }

    /// The value of a metric, which must exist.
    #[track_caller]
    pub fn metric(&self, series: &str) -> f64 {
        crate::wire::metric(&self.endpoint(), series).expect(series)
    }

    /// The bytes that clients have sent and the process has not read, according to the kernel's table of sockets.
    pub fn unread_client_bytes(&self) -> u64 {
        let endpoint = self.endpoint();
        let port: u16 = endpoint.rsplit(':').next().and_then(|port| port.parse().ok()).expect("it has a port");
        let local_port = format!(":{port:04X}");

        let mut unread = 0;
        for socket in std::fs::read_to_string("/proc/net/tcp").expect("Linux lists its sockets").lines() {
            let fields: Vec<&str> = socket.split_whitespace().collect();
            if let [_, local, _, _, queues, ..] = fields[..]
                && local.ends_with(&local_port)
            {
                let (_, received) = queues.split_once(':').expect("a socket has two queues");
                unread += u64::from_str_radix(received, 16).expect("a queue's length is hexadecimal");
            }
        }
        unread
    }

    /// Sends SIGKILL, and asserts that the process was still running. Otherwise an earlier crash would go unnoticed.
    #[track_caller]
    pub fn must_kill(&self) {
        assert!(self.kill().expect("a child can be killed"), "{} had ended before it was killed", self.name);
    }

    /// Sends SIGTERM, after which Mechi must exit with 0. etcd ends by the signal.
    #[track_caller]
    pub fn must_stop(&self) {
        let status = self.stop().expect("the server stops");
        assert!(status.success() || self.kind == Kind::Etcd, "{} stopped with {status}", self.name);
    }

    /// Kills the server, starts it again, and waits until it serves.
    #[track_caller]
    pub fn restart(&self) {
        self.must_kill();
        self.spawn().expect("the server starts again");
    }

    /// Kills the server if it is running, and starts `program` on the same data directory. Does not wait until it
    /// serves.
    #[track_caller]
    pub fn swap(&mut self, program: &Path) {
        if self.pid().is_some() {
            self.must_kill();
        }
        self.program = Some(program.to_owned());
        self.spawn_only().expect("the program starts");
    }

    /// Waits until the process ends by itself, with `text` in its log.
    #[track_caller]
    pub fn ends_with(&self, text: &str) -> ExitStatus {
        let status = self.wait_exit(SOON).expect("the server ends");
        assert!(self.log().contains(text), "{} ended with {status}, and without {text:?}", self.name);
        status
    }

    /// Waits until the process fails, without a panic and with `text` in its log; returns the log.
    #[track_caller]
    pub fn fails_with(&self, text: &str) -> String {
        let status = self.ends_with(text);
        let log = self.log();

        let has_failed = status.code().is_some_and(|code| code > 0);
        assert!(has_failed && !log.contains(" panicked"), "{} ended with {status}", self.name);
        log
    }

    /// Starts the server, and waits until it [fails with](Self::fails_with) `text`; returns the log.
    #[track_caller]
    pub fn refuses(&self, text: &str) -> String {
        self.spawn_only().expect("the program starts");
        self.fails_with(text)
    }
}
