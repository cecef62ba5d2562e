//! Finds the local user at the other end of a connection on loopback.
//!
//! Every local user can connect to 127.0.0.1, and can steal `ui`'s secret link from a browser's command line before the
//! browser has opened it. Linux lists each socket with its owner in `/proc/net/tcp`, which lets `ui` refuse the
//! connections of other users.

use crate::limits::UI_OWNER_LOOKUPS_MAX;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

/// The kernel's socket tables. We need both, since an IPv6 socket can also connect to 127.0.0.1.
const TABLES: [&str; 2] = ["/proc/net/tcp", "/proc/net/tcp6"];

/// The state of an open connection. Rows in other states are ignored, since the kernel lists a closed socket as owned
/// by root.
const ESTABLISHED: &str = "01";

/// The user whose socket at `from` is connected to `to`; `None` if the kernel does not tell.
pub(super) fn of_socket(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    // Retry, since a read of the table may skip a row while other sockets are opened or closed.
    for _ in 0..UI_OWNER_LOOKUPS_MAX {
        for table in TABLES.into_iter().filter_map(|path| File::open(path).ok()) {
            let mut rows = BufReader::new(table).lines().map_while(Result::ok);
            if let Some(uid) = rows.find_map(|row| owner_in(&row, from, to)) {
                return Some(uid);
            }
        }
    }
    None
}

fn owner_in(row: &str, from: SocketAddr, to: SocketAddr) -> Option<u32> {
    let fields: Vec<&str> = row.split_whitespace().collect();
    let [_, local, remote, ESTABLISHED, _, _, _, uid, ..] = fields[..] else { return None };

    if address(local)? == from && address(remote)? == to { uid.parse().ok() } else { None }
}

/// Reads `ADDRESS:PORT` in hexadecimal. The address consists of words of 32 bits in the machine's byte order.
fn address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;

    let mut octets = Vec::new();
    for at in (0..words.len()).step_by(8) {
        octets.extend(u32::from_str_radix(words.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    }

    let ip = match <[u8; 4]>::try_from(&octets[..]) {
        Ok(four) => IpAddr::from(Ipv4Addr::from(four)),
        Err(_) => Ipv6Addr::from(<[u8; 16]>::try_from(&octets[..]).ok()?).to_canonical(),
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn an_open_connection_has_its_owner_and_a_closed_one_has_none() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("loopback has a port");
        let server = listener.local_addr().expect("it is bound");
        let stream = TcpStream::connect(server).expect("it listens");
        let client = stream.local_addr().expect("it is connected");
        assert_eq!(of_socket(client, server), Some(rustix::process::geteuid().as_raw()));

        stream.shutdown(std::net::Shutdown::Both).expect("it is open");
        assert_eq!(of_socket(client, server), None);
    }
}
