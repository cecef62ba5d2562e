//! Keeps web pages away from the gateway.
//!
//! Any page can make a browser post to a member on loopback (CVE-2018-1098). A browser always names the page in the
//! header `Origin`. So a request with that header is refused, unless `--cors` lists the origin. The flag's default,
//! `*`, does not count as listing any origin.
//!
//! WebSocket libraries need an exception, because they send the member's own address as their origin. But so does a
//! page whose host name has been rebound to the member's address (CVE-2018-5702). So the exception applies only where
//! rebinding is ruled out: with TLS, with a host that is an IP address or one of the member's known names, or with a
//! valid token.

use super::state::Gateway;
use crate::api::connection::Remote;
use crate::config::Allowed;
use http::request::Parts;
use http::{HeaderMap, Uri, header};
use std::net::IpAddr;
use tonic::Status;

/// Checks the origin of a request.
///
/// # Errors
///
/// `PermissionDenied` if the origin is refused. If the token in `metadata` has to be checked and that fails, the error
/// of that check.
pub(super) async fn check(
    gateway: &Gateway,
    head: &Parts,
    metadata: &HeaderMap,
    remote: &Remote,
) -> Result<(), Status> {
    let Some(origin) = head.headers.get(header::ORIGIN) else { return Ok(()) };
    let origin = String::from_utf8_lossy(origin.as_bytes());

    let is_listed = gateway.cors != Allowed::All && gateway.cors.allows_origin(&origin);
    if is_listed {
        return Ok(());
    }

    let is_same_origin = is_request_target(&origin, head);
    if is_same_origin {
        let cannot_be_rebound = remote.is_secure || has_trusted_host(&origin, &gateway.known_hosts);
        if cannot_be_rebound || has_valid_token(gateway, metadata).await? {
            return Ok(());
        }
    }

    let advice = if is_same_origin { ", or --host-whitelist its host" } else { "" };
    Err(Status::permission_denied(format!(
        "pages of {origin} may use the gateway only if --cors names that origin{advice}"
    )))
}

/// Whether `origin` names the host and the port to which the request was sent.
fn is_request_target(origin: &str, head: &Parts) -> bool {
    let host_header = head.headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let target = host_header.or_else(|| head.uri.authority().map(|authority| authority.as_str()));

    // Libraries may omit the scheme, or add a slash.
    let origin = origin.split_once("://").map_or(origin, |(_scheme, rest)| rest).trim_end_matches('/');
    target.is_some_and(|target| origin.eq_ignore_ascii_case(target))
}

/// Whether the host of `origin` is an IP address, or one of the member's known names.
fn has_trusted_host(origin: &str, known_hosts: &[String]) -> bool {
    let Ok(origin) = origin.parse::<Uri>() else { return false };
    let host = origin.host().unwrap_or_default().trim_matches(['[', ']']);
    host.parse::<IpAddr>().is_ok() || known_hosts.iter().any(|known| known.eq_ignore_ascii_case(host))
}

async fn has_valid_token(gateway: &Gateway, metadata: &HeaderMap) -> Result<bool, Status> {
    gateway.grpc.has_valid_token(metadata).await.map_err(|status| Status::new(status.code(), status.text()))
}
