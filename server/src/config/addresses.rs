//! Checks a member's addresses: listen URLs, advertised URLs and the initial cluster.

use super::flags::Flags;
use super::tls::Tls;
use super::urls::{self, Url};
use mechi_core::limits::MEMBERS_MAX;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// Advice for the operator, shown if other machines could use a TLS listener without a certificate or a password.
pub const WITHOUT_CERTIFICATES: &str = "add --trusted-ca-file and --client-cert-auth; or first start on loopback and run \
                                        `mechictl auth enable`; or let every machine in with --insecure-listen";

/// Who connects to a listener. This determines how the listener must be protected on a non-local address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// Clients need TLS, and either client certificates or passwords.
    Clients {
        /// `--insecure-listen` allows clients without either.
        insecure: bool,
        /// The cluster is not new, so authentication may be enabled. The member checks that once it has read its data.
        may_have_users: bool,
    },
    /// Other members need mutual TLS.
    Members {
        /// `--insecure-peers` allows members without certificates.
        insecure: bool,
    },
    /// Health probes and metrics scrapers: no protection, since probes have no certificate and metrics hold no keys.
    Everyone,
}

/// Reads the URLs of a flag that names listeners; `tls` is what its secure URLs use.
///
/// # Errors
///
/// A URL has a DNS name, is secure without a certificate, or is not safe to listen on. The first two errors use etcd's
/// wording, and the last error names the missing flags.
pub fn listeners(flags: &Flags, flag: &str, audience: Audience, tls: Option<&Tls>) -> Result<Vec<Url>, String> {
    let urls = urls::parse_list(flags.get(flag))?;
    for url in &urls {
        url.bind_ip()?;
        if url.is_secure() && tls.is_none() {
            return Err(missing_certificate(flag, url, audience));
        }
        check_protection(flag, url, audience, tls)?;
    }
    Ok(urls)
}

fn missing_certificate(flag: &str, url: &Url, audience: Audience) -> String {
    match audience {
        Audience::Clients { .. } => {
            format!("TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS scheme")
        }
        Audience::Everyone => {
            "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url".into()
        }
        Audience::Members { .. } => format!(
            "--{flag}={url} needs --peer-cert-file, --peer-key-file and --peer-trusted-ca-file, or --peer-auto-tls"
        ),
    }
}

/// Refuses a listener that would let any machine in, unless the operator has allowed that.
fn check_protection(flag: &str, url: &Url, audience: Audience, tls: Option<&Tls>) -> Result<(), String> {
    let requires_certificates = url.is_secure() && tls.is_some_and(|tls| tls.authorities.is_some());
    if url.is_local() || requires_certificates {
        return Ok(());
    }

    let (why, hint) = match audience {
        Audience::Everyone | Audience::Clients { insecure: true, .. } | Audience::Members { insecure: true } => {
            return Ok(());
        }
        Audience::Clients { .. } if !url.is_secure() => (
            "without TLS",
            "use https with --cert-file, --key-file, --trusted-ca-file and --client-cert-auth; --insecure-listen \
             allows clients from other machines all the same",
        ),
        Audience::Clients { may_have_users: true, .. } => return Ok(()),
        Audience::Clients { .. } => ("without client certificates", WITHOUT_CERTIFICATES),
        Audience::Members { .. } => (
            "without certificates of all members",
            "use https with --peer-cert-file, --peer-key-file and --peer-trusted-ca-file; in a private network, \
             --insecure-peers (ETCD_INSECURE_PEERS=true) allows members without certificates",
        ),
    };
    Err(format!(
        "--{flag}={url} is refused: {why} only loopback addresses and unix sockets are safe to listen on: {hint}"
    ))
}

/// Reads a flag with advertised URLs.
///
/// # Errors
///
/// A URL has no host. The message uses etcd's wording, and includes `form`, which describes a valid URL.
pub fn advertised(flags: &Flags, name: &str, form: &str) -> Result<Vec<Url>, String> {
    let urls = urls::parse_list(flags.get(name))?;
    for url in &urls {
        if url.socket_path().is_none() && url.host().is_empty() {
            return Err(format!("--{name} {:?} must be {form} (unexpected empty host ({url}))", flags.get(name)));
        }
    }
    Ok(urls)
}

/// The first IP address in `urls` that other machines can reach.
pub fn first_remote_ip(urls: &[Url]) -> Option<IpAddr> {
    let mut addresses = urls.iter().filter_map(|url| Some(url.bind_ip().ok()??.to_canonical()));
    addresses.find(|address| !address.is_loopback() && !address.is_unspecified())
}

/// Formats URLs as the comma-separated value of a flag.
pub fn join(urls: &[Url]) -> String {
    urls.iter().map(Url::to_string).collect::<Vec<_>>().join(",")
}

/// Formats the members as a value of `--initial-cluster`.
pub fn join_cluster(cluster: &BTreeMap<String, Vec<Url>>) -> String {
    let pairs = cluster.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
    pairs.collect::<Vec<_>>().join(",")
}

/// Reads `--initial-cluster`. `name` and `own` are this member's name and advertised peer URLs.
///
/// # Errors
///
/// The list is malformed or too long, contains a URL twice, lacks this member or gives it other URLs, or needs TLS
/// between members that is not set up. The message uses etcd's wording if etcd has the same error.
pub fn initial_cluster(
    flags: &Flags,
    name: &str,
    own: &[Url],
    tls: Option<&Tls>,
) -> Result<BTreeMap<String, Vec<Url>>, String> {
    let text = flags.get("initial-cluster");
    let is_default = text.is_empty() || !flags.is_changed("initial-cluster");
    if is_default {
        return Ok(BTreeMap::from([(name.to_owned(), own.to_vec())]));
    }
    let cluster = parse_cluster(text)?;

    let Some(listed) = cluster.get(name) else {
        return Err(format!("couldn't find local name {name:?} in the initial cluster configuration"));
    };
    if !urls::name_same_addresses(listed, own) {
        return Err(format!(
            "--initial-cluster has {name}={} but --initial-advertise-peer-urls={}",
            join(listed),
            join(own)
        ));
    }

    let mut others = cluster.iter().filter(|(member, _)| *member != name).flat_map(|(_, urls)| urls);
    if let Some(url) = others.find(|url| url.is_secure() && tls.is_none()) {
        return Err(format!(
            "--initial-cluster has {url}, which needs --peer-cert-file, --peer-key-file and --peer-trusted-ca-file"
        ));
    }

    let distinct_urls: BTreeSet<&Url> = cluster.values().flatten().collect();
    if distinct_urls.len() < cluster.values().flatten().count() {
        return Err(format!("initial cluster {} has duplicate url", join_cluster(&cluster)));
    }
    if cluster.len() > MEMBERS_MAX {
        return Err(format!(
            "--initial-cluster={text} is refused: it names {} members, and a cluster has at most {}, since each write \
             waits for more than half of them",
            cluster.len(),
            MEMBERS_MAX
        ));
    }
    Ok(cluster)
}

/// Reads `name=url,name=url`. A name may come more than once, and its URLs are sorted.
fn parse_cluster(text: &str) -> Result<BTreeMap<String, Vec<Url>>, String> {
    let mut cluster: BTreeMap<String, Vec<Url>> = BTreeMap::new();
    for pair in text.split(',').filter(|pair| !pair.trim().is_empty()) {
        let (member, url) = pair.split_once('=').unwrap_or((pair, ""));
        let url = Url::parse(url).map_err(|reason| format!("error setting up initial cluster: {reason}"))?;
        cluster.entry(member.trim().into()).or_default().push(url);
    }

    for urls in cluster.values_mut() {
        urls.sort();
    }
    Ok(cluster)
}
