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
    let on = |ip: IpAddr| listen(SocketAddr::new(ip, address.port()), options);
    if !address.ip().to_canonical().is_unspecified() || (options.leaves_ipv6 && address.is_ipv4()) {
        return listen(address, options);
    }
    match on(Ipv6Addr::UNSPECIFIED.into()) {
        Err(error) if error.kind() != ErrorKind::AddrInUse => on(Ipv4Addr::UNSPECIFIED.into()),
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
