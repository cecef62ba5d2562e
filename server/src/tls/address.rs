//! Whether the names in a member's certificate resolve to the address that it connects from.

use crate::limits::{CERTIFICATE_HOSTS_MAX, CERTIFICATE_LOOKUPS_MAX};
use futures_util::{StreamExt, stream};
use mechi_net::discovery;
use mechi_pki::Certificate;
use std::net::IpAddr;

/// Checks, as etcd does, that a certificate is for the address `from`. A certificate without names passes.
///
/// A name passes if it resolves to the address, or if a reverse lookup of the address returns it. If the certificate
/// has a wildcard name, the matching hosts in `members` are resolved too, since many networks have no reverse DNS.
///
/// # Errors
///
/// No name passes. The message contains the address and the names.
pub(super) async fn check(owner: &Certificate, from: IpAddr, members: &[String]) -> Result<(), String> {
    let from = from.to_canonical();
    let hosts = owner.hosts();
    if hosts.is_empty() || owner.addresses().any(|address| address.to_canonical() == from) {
        return Ok(());
    }

    let is_covered = |host: &str| owner.host_names().any(|name| covers(name, host));
    let plain = owner.host_names().filter(|name| !name.starts_with("*.")).map(str::to_owned);
    let covered = members.iter().filter(|member| is_covered(member)).cloned();
    let names: Vec<String> = plain.chain(covered).take(CERTIFICATE_HOSTS_MAX).collect();

    // The lookups run concurrently, so that a hanging lookup does not delay a match from another. A failed lookup
    // counts as no match.
    let forward =
        stream::iter(names).map(move |name| resolves_to(name, from)).buffer_unordered(CERTIFICATE_LOOKUPS_MAX);
    let has_host_names = owner.host_names().next().is_some();
    let reverse = async { has_host_names && discovery::names_of(from).await.iter().any(|name| is_covered(name)) };

    let mut lookups = stream::select(forward, stream::once(reverse)).boxed();
    while let Some(is_match) = lookups.next().await {
        if is_match {
            return Ok(());
        }
    }
    Err(format!("the member connects from {from}, and its certificate is for {}", hosts.join(", ")))
}

async fn resolves_to(name: String, wanted: IpAddr) -> bool {
    let Ok(addresses) = mechi_net::lookup(&name, 0).await else { return false };
    addresses.iter().any(|address| address.ip().to_canonical() == wanted)
}

/// Whether `name` is the host name, or a wildcard for a domain above it. As in etcd, a wildcard may match several
/// labels here, unlike in a normal TLS check.
fn covers(name: &str, host: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    name == host || (name.starts_with("*.") && host.ends_with(&name[1..]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::testing::{Authority, Wanted};

    async fn is_accepted(hosts: &[&str], from: &str, members: &[&str]) -> bool {
        let made = Authority::new("ca").issue_with(Wanted { hosts, ..Wanted::default() });
        let members: Vec<_> = members.iter().map(ToString::to_string).collect();
        check(&Certificate::parse(&made.der).unwrap(), from.parse().unwrap(), &members).await.is_ok()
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
    fn a_wildcard_covers_all_names_below_its_domain() {
        assert!(covers("*.etcd.svc", "m1.ETCD.svc") && covers("*.etcd.svc", "a.m1.etcd.svc."));
        for (name, host) in
            [("*.etcd.svc", "m1.other-etcd.svc"), ("*.etcd.svc", "etcd.svc"), ("etcd.svc", "m1.etcd.svc")]
        {
            assert!(!covers(name, host), "{name} {host}");
        }
    }
}
