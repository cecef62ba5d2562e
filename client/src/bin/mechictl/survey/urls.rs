//! Endpoints and the members' URLs.

use crate::limits::POLLED_ENDPOINTS_MAX;
use mechi_client::{Client, pb};
use std::net::IpAddr;

/// Returns an endpoint's `host:port`, with the scheme's default port if it has none, and the host alone.
pub(crate) fn address_and_host(endpoint: &str) -> (String, String) {
    let (scheme, rest) = endpoint.split_once("://").unwrap_or(("", endpoint));
    let authority = rest.trim_end_matches('/');
    let (host, address) = match authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
        Some((host, _)) => (host, authority.to_owned()),
        None => (authority, format!("{authority}:{}", if scheme == "https" { 443 } else { 80 })),
    };
    (address, host.trim_matches(['[', ']']).to_owned())
}

/// Whether a URL has no TLS and is not on loopback.
pub(crate) fn is_remote_without_tls(url: &str) -> bool {
    let (_, host) = address_and_host(url);
    let is_loopback = host == "localhost" || host.parse().is_ok_and(|host: IpAddr| host.is_loopback());
    url.starts_with("http://") && !is_loopback
}

pub(crate) fn is_secure(endpoint: &str) -> bool {
    endpoint.to_ascii_lowercase().starts_with("https://")
}

/// Returns a client for each configured endpoint and each member's client URL, reusing clients from `old`. The
/// configured endpoints are included since they may be tunnels to otherwise unreachable members.
pub(super) fn clients_of(client: &Client, members: &[pb::Member], old: &[Client]) -> Vec<Client> {
    // If the user connects with TLS, skip members' URLs without TLS, so that the password is never sent in the clear.
    let needs_tls = client.endpoints().iter().any(|url| is_secure(url));
    let urls = members.iter().flat_map(|member| &member.client_ur_ls).filter(|url| !needs_tls || is_secure(url));

    let mut clients: Vec<Client> = Vec::new();
    for url in client.endpoints().iter().chain(urls).take(POLLED_ENDPOINTS_MAX) {
        if clients.iter().any(|client| is_at(client, url)) {
            continue;
        }

        if let Some(reused) = old.iter().find(|client| is_at(client, url)) {
            clients.push(reused.clone());
        } else if let Ok(new) = client.at(url) {
            clients.push(new);
        }
    }
    clients
}

pub(crate) fn is_at(client: &Client, url: &str) -> bool {
    client.endpoints().iter().any(|own| own.trim_start_matches("http://") == url.trim_start_matches("http://"))
}

/// Whether a client's endpoint is one of the member's client URLs.
pub(super) fn is_client_of(client: &Client, member: &pb::Member) -> bool {
    member.client_ur_ls.iter().any(|url| is_at(client, url))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_an_address_and_a_host() {
        for (endpoint, address, host) in [
            ("a:1", "a:1", "a"),
            ("https://a/", "a:443", "a"),
            ("http://[::1]:2379", "[::1]:2379", "::1"),
            ("http://[::1]", "[::1]:80", "::1"),
        ] {
            assert_eq!(address_and_host(endpoint), (address.to_owned(), host.to_owned()), "{endpoint}");
        }
    }
}
