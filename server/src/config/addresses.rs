//! Checks a member's addresses: listen URLs, advertised URLs and the initial cluster.

use super::flags::Flags;
use super::tls::Tls;
use super::urls::{self, Url};
use mechi_core::limits::MEMBERS_MAX;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

/// What to do if clients on other machines have TLS, but neither certificates nor passwords.
pub const WITHOUT_CERTIFICATES: &str = "add --trusted-ca-file and --client-cert-auth; or first start on loopback and run \
                                        `mechictl auth enable`; or let every machine in with --insecure-listen";

/// The kind of caller of a listener, which decides the protection that it needs on a non-local address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// Clients: TLS with certificates of theirs, or with passwords.
    Clients {
        /// `--insecure-listen` allows clients without either.
        insecure: bool,
        /// The cluster is not new, so authentication may be enabled. The member checks that once it has read its data.
        may_have_users: bool,
    },
    /// Other members: certificates on both sides.
    Members {
        /// `--insecure-peers` allows members without them.
        insecure: bool,
    },
    /// Health probes and metrics scrapers: no protection, since probes have no certificate and metrics hold no keys.
    Everyone,
}

/// Reads the URLs of a flag that names listeners; `tls` is what its secure URLs use.
///
/// - Errors: etcd's words for a DNS name, and for a secure URL without a certificate; a sentence that names the missing
///   flags for an address that is not safe as it is.
pub fn listeners(flags: &Flags, flag: &str, reach: Reach, tls: Option<&Tls>) -> Result<Vec<Url>, String> {
    let urls = urls::parse_list(flags.get(flag))?;
    for url in &urls {
        url.bind_ip()?;
        if url.is_secure() && tls.is_none() {
            return Err(match reach {
                Reach::Clients { .. } => {
                    let missing = "TLS key/cert (--cert-file, --key-file) must be provided";
                    format!("{missing} for client url {url} with HTTPS scheme")
                }
                Reach::Everyone => {
                    "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url".into()
                }
                Reach::Members { .. } => format!(
                    "--{flag}={url} needs --peer-cert-file, --peer-key-file and --peer-trusted-ca-file, or \
                     --peer-auto-tls"
                ),
            });
        }
        let knows_callers = url.is_secure() && tls.is_some_and(|tls| tls.authorities.is_some());
        if url.is_local() || knows_callers {
            continue;
        }
        let (why, hint) = match (reach, url.is_secure()) {
            (Reach::Everyone | Reach::Clients { insecure: true, .. } | Reach::Members { insecure: true }, _) => {
                continue;
            }
            (Reach::Clients { may_have_users: true, .. }, true) => continue,
            (Reach::Clients { .. }, false) => (
                "without TLS",
                "use https with --cert-file, --key-file, --trusted-ca-file and --client-cert-auth; --insecure-listen \
                 allows clients from other machines all the same",
            ),
            (Reach::Clients { .. }, true) => ("without client certificates", WITHOUT_CERTIFICATES),
            (Reach::Members { .. }, _) => (
                "without certificates of all members",
                "use https with --peer-cert-file, --peer-key-file and --peer-trusted-ca-file; in a private network, \
                 --insecure-peers (ETCD_INSECURE_PEERS=true) allows members without certificates",
            ),
        };
        return Err(format!(
            "--{flag}={url} is refused: {why} only loopback addresses and unix sockets are safe to listen on: {hint}"
        ));
    }
    Ok(urls)
}

/// Reads a flag with advertised URLs.
///
/// - Errors: etcd's words for a URL without a host.
pub fn advertised(flags: &Flags, name: &str, form: &str) -> Result<Vec<Url>, String> {
    let urls = urls::parse_list(flags.get(name))?;
    for url in &urls {
        if url.socket_path().is_none() && url.host().is_empty() {
            return Err(format!("--{name} {:?} must be {form} (unexpected empty host ({url}))", flags.get(name)));
        }
    }
    Ok(urls)
}

/// The first of the advertised peer URLs' IP addresses that other machines can reach.
pub fn first_remote_ip(urls: &[Url]) -> Option<IpAddr> {
    let mut addresses = urls.iter().filter_map(|url| Some(url.bind_ip().ok()??.to_canonical()));
    addresses.find(|address| !address.is_loopback() && !address.is_unspecified())
}

/// URLs as a flag has them.
pub fn join(urls: &[Url]) -> String {
    urls.iter().map(Url::to_string).collect::<Vec<_>>().join(",")
}

/// The members as `--initial-cluster` has them.
pub fn join_cluster(cluster: &BTreeMap<String, Vec<Url>>) -> String {
    let pairs = cluster.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
    pairs.collect::<Vec<_>>().join(",")
}

/// Reads `name=url,name=url`; a name may come more than once.
///
/// - Errors: etcd's words; a sentence for what is not served, and for `https` without TLS between members.
pub fn initial_cluster(
    flags: &Flags,
    name: &str,
    own: &[Url],
    tls: Option<&Tls>,
) -> Result<BTreeMap<String, Vec<Url>>, String> {
    let text = flags.get("initial-cluster");
    let mut cluster: BTreeMap<String, Vec<Url>> = BTreeMap::new();
    if text.is_empty() || !flags.changed().any(|(flag, _, _)| flag.name == "initial-cluster") {
        cluster.insert(name.into(), own.to_vec());
        return Ok(cluster);
    }
    for pair in text.split(',').filter(|pair| !pair.trim().is_empty()) {
        let (member, url) = pair.split_once('=').unwrap_or((pair, ""));
        let url = Url::parse(url).map_err(|reason| format!("error setting up initial cluster: {reason}"))?;
        cluster.entry(member.trim().into()).or_default().push(url);
    }
    cluster.values_mut().for_each(|urls| urls.sort());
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
    let mut seen = BTreeSet::new();
    if !cluster.values().flatten().all(|url| seen.insert(url)) {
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
