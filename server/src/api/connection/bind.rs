//! Binds a TCP port.

use crate::config::SocketOptions;
use crate::config::limits::BACKLOG;
use socket2::{Domain, Protocol, Socket, Type};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use tokio::net::TcpListener;

/// Listens on `address`. As in Go, `0.0.0.0` and `::` both mean every address of both families, and IPv4 alone on a
/// machine without IPv6.
pub(super) fn tcp(address: SocketAddr, options: SocketOptions) -> io::Result<TcpListener> {
    let is_wildcard = address.ip().to_canonical().is_unspecified();
    // If another listener uses this port on an IPv6 address, a dual-stack socket would conflict with it.
    let is_ipv4_only = options.leaves_ipv6 && address.is_ipv4();
    if !is_wildcard || is_ipv4_only {
        return listen(address, options);
    }

    // Try a dual-stack socket first. Any error other than a port in use is taken to mean that IPv6 is unavailable.
    let listen_on = |ip: IpAddr| listen(SocketAddr::new(ip, address.port()), options);
    match listen_on(Ipv6Addr::UNSPECIFIED.into()) {
        Err(error) if error.kind() != ErrorKind::AddrInUse => listen_on(Ipv4Addr::UNSPECIFIED.into()),
        bound => bound,
    }
}

fn listen(address: SocketAddr, options: SocketOptions) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        // The default depends on the setting net.ipv6.bindv6only.
        socket.set_only_v6(false)?;
    }
    // Go's listeners always set SO_REUSEADDR on Linux: without it a restart waits for old connections to leave
    // TIME_WAIT.
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(options.reuse_port)?;
    socket.set_nonblocking(true)?;

    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}
