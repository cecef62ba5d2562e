//! Whether the names in a member's certificate resolve to the address that it connects from.

use super::certificate;
use crate::limits::CERTIFICATE_HOSTS_MAX;
use std::net::IpAddr;
use tokio::net::lookup_host;
use tokio_rustls::rustls::pki_types::CertificateDer;

/// Checks it as etcd does; a certificate without names passes.
///
/// A wildcard name stands for the members' host names that it matches; etcd uses a reverse DNS lookup instead.
///
/// - Errors: a sentence with the address and the names.
pub(super) async fn check(owner: &CertificateDer<'_>, from: IpAddr, members: &[String]) -> Result<(), String> {
    let (addresses, names) = certificate::hosts(owner);
    let from = from.to_canonical();
    if (addresses.is_empty() && names.is_empty()) || addresses.iter().any(|address| address.to_canonical() == from) {
        return Ok(());
    }
    let covered = |member: &&String| names.iter().any(|name| covers(name, member));
    let plain = names.iter().filter(|name| !name.starts_with("*."));
    for name in plain.chain(members.iter().filter(covered)).take(CERTIFICATE_HOSTS_MAX) {
        // A name without an address proves nothing, and the next one may have one.
        let Ok(mut found) = lookup_host((name.as_str(), 0)).await else { continue };
        if found.any(|address| address.ip().to_canonical() == from) {
            return Ok(());
        }
    }
    let hosts = addresses.iter().map(ToString::to_string).chain(names).collect::<Vec<_>>().join(", ");
    Err(format!("the member connects from {from}, and its certificate is for {hosts}"))
}

/// Whether `name` has a wildcard in the place of the host name's first part.
fn covers(name: &str, host: &str) -> bool {
    let rest = name.strip_prefix("*.");
    rest.is_some_and(|rest| host.split_once('.').is_some_and(|(_, domain)| domain.eq_ignore_ascii_case(rest)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::testing::{Authority, Wanted};

    async fn is_accepted(hosts: &[&str], from: &str, members: &[&str]) -> bool {
        let made = Authority::new("ca").issue(Wanted { hosts, ..Wanted::default() });
        let members: Vec<_> = members.iter().map(ToString::to_string).collect();
        check(&made.der(), from.parse().unwrap(), &members).await.is_ok()
    }

    #[tokio::test]
    async fn a_certificate_is_accepted_from_the_addresses_that_it_names() {
        assert!(is_accepted(&[], "10.1.2.3", &[]).await, "one without names is");
        assert!(is_accepted(&["127.0.0.1"], "127.0.0.1", &[]).await);
        assert!(is_accepted(&["127.0.0.1"], "::ffff:127.0.0.1", &[]).await);
        assert!(is_accepted(&["10.1.2.3", "localhost"], "127.0.0.1", &[]).await);
        assert!(!is_accepted(&["10.1.2.3"], "127.0.0.1", &["localhost"]).await);
        assert!(!is_accepted(&["*.example"], "127.0.0.1", &["localhost"]).await);
    }

    #[test]
    fn a_wildcard_covers_one_part_of_a_name() {
        assert!(covers("*.etcd.svc", "m1.ETCD.svc"));
        for (name, host) in [("*.etcd.svc", "a.m1.etcd.svc"), ("*.etcd.svc", "etcd.svc"), ("etcd.svc", "m1.etcd.svc")] {
            assert!(!covers(name, host), "{name} {host}");
        }
    }
}
