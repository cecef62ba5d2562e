//! A firewall between processes on loopback, which needs no privileges.
//!
//! A proxy must accept a connection to learn who has dialled, so it cannot refuse only some diallers. Here the
//! [shim] in the dialler sends each blocked connection to another port instead, and the kernel does the
//! rest. As with a stateful firewall, connections that are open already are not affected.

use super::shim;
use crate::port::Port;
use anyhow::Result;
use socket2::{Domain, Socket, Type};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};

/// What happens to a blocked connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// It is refused at once, as if no process listened.
    Reject,
    /// Its packets get no answer.
    Drop,
}

/// The rules for the outgoing connections of processes, which are grouped into named zones.
pub struct Firewall {
    library: PathBuf,
    /// It has a link `ZONE-PORT` for each rule, whose target is the port to dial instead.
    rules: PathBuf,
    /// No process listens here.
    rejecting: Port,
    /// A listener, and the connection that fills its queue. The kernel drops all further attempts.
    dropping: (TcpListener, TcpStream),
}

impl Firewall {
    /// Creates a firewall without rules, with its files in `folder`.
    pub fn create(folder: &Path) -> Result<Self> {
        let rules = folder.join("rules");
        std::fs::create_dir_all(&rules)?;

        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into())?;
        socket.listen(0)?;
        let listener = TcpListener::from(socket);
        let queued = TcpStream::connect(listener.local_addr()?)?;

        Ok(Self { library: shim::build(folder)?, rules, rejecting: Port::keep(), dropping: (listener, queued) })
    }

    /// The environment that puts a process into `zone`.
    pub fn env(&self, zone: &str) -> [(String, String); 2] {
        [("LD_PRELOAD", self.library.clone()), ("MECHI_TEST_FIREWALL", self.rules.join(zone))]
            .map(|(name, path)| (name.to_owned(), path.display().to_string()))
    }

    /// Blocks new connections from `zone` to `port`, which must not be blocked yet.
    pub fn block(&self, zone: &str, port: &Port, policy: Policy) -> Result<()> {
        let instead = match policy {
            Policy::Reject => self.rejecting.number(),
            Policy::Drop => self.dropping.0.local_addr()?.port(),
        };
        Ok(std::os::unix::fs::symlink(instead.to_string(), self.rules.join(format!("{zone}-{port}")))?)
    }

    /// Whether a connection from `zone` was blocked since the firewall was last opened.
    pub fn has_blocked(&self, zone: &str) -> bool {
        self.rules.join(zone).exists()
    }

    /// Removes all rules.
    pub fn open(&self) -> Result<()> {
        for rule in std::fs::read_dir(&self.rules)? {
            std::fs::remove_file(rule?.path())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn only_the_blocked_zone_is_refused_or_gets_no_answer() {
        let (home, port) = (tempfile::tempdir().expect("a folder"), Port::keep());
        let _server = TcpListener::bind(("127.0.0.1", port.number())).expect("binds");
        let firewall = Firewall::create(home.path()).expect("is made");
        let dial = |zone, seconds| {
            let arguments = [seconds, "bash", "-c", &format!(": </dev/tcp/127.0.0.1/{port}")];
            Command::new("timeout").args(arguments).envs(firewall.env(zone)).output().expect("runs").status.code()
        };
        let (connected, refused, timed_out) = (Some(0), Some(1), Some(124));

        firewall.block("a", &port, Policy::Reject).expect("blocks");
        firewall.block("b", &port, Policy::Drop).expect("blocks");
        assert_eq!([dial("a", "60"), dial("b", "1"), dial("c", "60")], [refused, timed_out, connected]);
        assert!(firewall.has_blocked("a") && !firewall.has_blocked("c"));

        firewall.open().expect("opens");
        assert_eq!([dial("a", "60"), dial("b", "60")], [connected; 2]);
    }
}
