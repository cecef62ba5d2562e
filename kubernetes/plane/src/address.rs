//! Parses the address of a listener.

use std::net::SocketAddr;

/// Parses `IP:PORT`, `localhost:PORT`, or `:PORT` for all IPv4 addresses.
///
/// # Errors
///
/// Refuses any other text. That includes other host names, because they could resolve to any address.
pub fn parse(text: &str) -> Result<SocketAddr, String> {
    let text = text.trim();
    let address = match text.rsplit_once(':') {
        Some(("", port)) => format!("0.0.0.0:{port}"),
        Some((host, port)) if host.eq_ignore_ascii_case("localhost") => format!("127.0.0.1:{port}"),
        _ => text.to_owned(),
    };

    address.parse().map_err(|_| "it must be IP:PORT, localhost:PORT or :PORT".to_owned())
}
