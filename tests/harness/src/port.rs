//! Ports on loopback that stay reserved for a test, before its server starts and while it is down.

use anyhow::{Context, Result};
use socket2::{Domain, Socket, Type};
use std::fmt;
use std::net::SocketAddr;

/// Where [`Port::row`] searches: below the range that systems use for outgoing connections.
const ROWS_FROM: u16 = 12_000;
const ROWS_TO: u16 = 32_000;

/// A reserved port on loopback.
///
/// We hold the port with a socket that is bound but does not listen. A server can still bind it with `SO_REUSEADDR`,
/// but no other test and no outgoing connection gets it. While no server listens, connections are refused.
#[derive(Debug)]
pub struct Port {
    number: u16,
    _kept: Socket,
}

impl Port {
    /// Reserves a free port.
    ///
    /// # Panics
    ///
    /// Panics if no port is free.
    pub fn keep() -> Self {
        Self::bind(0).expect("loopback has a free port")
    }

    /// Reserves `count` consecutive ports.
    ///
    /// # Panics
    ///
    /// Panics if there is no free range of that length.
    pub fn row(count: u16) -> Vec<Self> {
        let row_count = (ROWS_TO - ROWS_FROM) / count;
        // Each process starts its search elsewhere, since others search at the same time.
        let first_row = std::process::id() as u16 % row_count;

        for attempt in 0..row_count {
            let row = (first_row + attempt) % row_count;
            let first_port = ROWS_FROM + row * count;
            if let Ok(ports) = (first_port..first_port + count).map(Self::bind).collect::<Result<Vec<_>>>() {
                return ports;
            }
        }
        panic!("loopback has no row of {count} free ports")
    }

    /// The port's number.
    pub fn number(&self) -> u16 {
        self.number
    }

    fn bind(number: u16) -> Result<Self> {
        let kept = Socket::new(Domain::IPV4, Type::STREAM, None).context("a socket")?;
        kept.bind(&SocketAddr::from(([127, 0, 0, 1], number)).into()).context("bind")?;
        // Allow reuse only after the bind, so that the bind fails if another process has reserved the port.
        kept.set_reuse_address(true).context("share")?;

        let number = kept.local_addr()?.as_socket().context("an address of IP")?.port();
        Ok(Self { number, _kept: kept })
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.number.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn a_kept_port_is_free_only_for_its_server() {
        for port in [Port::keep(), Port::row(2).remove(1)] {
            let address = ("127.0.0.1", port.number());
            for _ in 0..2 {
                let server = TcpListener::bind(address).unwrap();
                TcpStream::connect(address).unwrap();
                drop(server);
                // A process that another test starts at this moment has a copy of the listener until it runs its program.
                crate::wait::blocking("no server listens", || TcpStream::connect(address).is_err());
            }
            assert!(Port::bind(port.number()).is_err(), "it is taken");
        }
    }
}
