//! The TLS settings: of the listeners for clients, and of the connections between members.

use super::flags::Flags;
use super::limits::CERTIFICATE_YEARS_MAX;
use super::urls::Url;
use super::value::{parse_bool, parse_uint};
use std::path::{Path, PathBuf};

/// Loads the files that the settings name, so that their errors are reported together with those of the flags.
pub type Check = fn(&Tls) -> Result<(), Fault>;

/// A file, and the flag that names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// The flag without dashes.
    pub flag: &'static str,
    /// The path.
    pub path: PathBuf,
}

/// A certificate and its private key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pair {
    /// The certificate, perhaps with its chain.
    pub certificate: File,
    /// The key.
    pub key: File,
}

/// The settings of one side: clients, or other members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tls {
    /// The certificate and key that this member presents.
    pub pair: Pair,
    /// The certificate and key for outgoing connections; `None` if this side makes none.
    pub dialling: Option<Pair>,
    /// Set if the member generates `pair` itself (`--auto-tls`).
    pub generated: Option<Generated>,
    /// The CAs that a certificate of the other end must come from; without them no certificate is asked for.
    pub authorities: Option<File>,
    /// The private key of one of the CAs, with which the member signs certificates of machines that join.
    pub ca_key: Option<File>,
    /// The revoked certificates.
    pub revoked: Option<File>,
    /// Common names that the other end's certificate may have; any if empty.
    pub common_names: Vec<String>,
    /// Host names, one of which the other end's certificate must have; any if empty.
    pub host_names: Vec<String>,
    /// Whether the common name in a client's certificate is used as its user name.
    pub names_users: bool,
    /// Whether the names in a certificate must resolve to the connection's remote address.
    pub checks_address: bool,
    /// Versions and cipher suites.
    pub protocol: Protocol,
}

/// A certificate that the member makes for itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Generated {
    /// Names and addresses in the certificate.
    pub hosts: Vec<String>,
    /// For how long it is valid.
    pub years: u16,
}

/// The allowed TLS versions and cipher suites.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Protocol {
    /// Whether TLS 1.2 is enabled.
    pub tls12: bool,
    /// Whether TLS 1.3 is enabled.
    pub tls13: bool,
    /// The allowed cipher suites of TLS 1.2, a subset of [`SUITES`]. An empty list allows all of them.
    pub suites: Vec<&'static str>,
}

/// The cipher suites of TLS 1.2 that are offered, as Go calls them: those with authenticated encryption and forward
/// secrecy.
pub const SUITES: [&str; 6] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
];

/// The cipher suites of TLS 1.3, which are always offered.
const TLS13_SUITES: [&str; 3] = ["TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256"];

/// Cipher suites that etcd knows and this server does not offer.
const NOT_OFFERED: [&str; 16] = [
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_ECDSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_ECDHE_RSA_WITH_AES_256_CBC_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA",
    "TLS_RSA_WITH_AES_128_CBC_SHA256",
    "TLS_RSA_WITH_AES_128_GCM_SHA256",
    "TLS_RSA_WITH_AES_256_CBC_SHA",
    "TLS_RSA_WITH_AES_256_GCM_SHA384",
    "TLS_RSA_WITH_RC4_128_SHA",
];

/// The name of an invalid flag, and the error message.
pub type Fault = (&'static str, String);

/// The flags of one side.
struct SideFlags {
    certificate: &'static str,
    key: &'static str,
    authorities: &'static str,
    /// The flag that requires a certificate of the other end.
    client_auth: &'static str,
    revoked: &'static str,
    host_names: &'static str,
    auto: &'static str,
    /// Where a generated certificate is stored in the data directory, as with etcd.
    folder: &'static str,
}

const CLIENTS: SideFlags = SideFlags {
    certificate: "cert-file",
    key: "key-file",
    authorities: "trusted-ca-file",
    client_auth: "client-cert-auth",
    revoked: "client-crl-file",
    host_names: "client-cert-allowed-hostname",
    auto: "auto-tls",
    folder: "fixtures/client",
};

const PEERS: SideFlags = SideFlags {
    certificate: "peer-cert-file",
    key: "peer-key-file",
    authorities: "peer-trusted-ca-file",
    client_auth: "peer-client-cert-auth",
    revoked: "peer-crl-file",
    host_names: "peer-cert-allowed-hostname",
    auto: "peer-auto-tls",
    folder: "fixtures/peer",
};

/// Reads the settings of the listeners for clients; `None` without TLS.
///
/// # Errors
///
/// A flag requires another flag that is not set, or contradicts another flag. Only the first error is returned.
pub fn clients(flags: &Flags, data_dir: &Path, urls: &[Url]) -> Result<Option<Tls>, Fault> {
    let Some(tls) = read(flags, &CLIENTS, data_dir, urls)? else { return Ok(None) };
    if is_on(flags, "client-cert-auth") && tls.authorities.is_none() {
        let reason =
            "--client-cert-auth needs --trusted-ca-file: without it the certificates of any authority would do";
        return Err(("client-cert-auth", reason.into()));
    }
    Ok(Some(tls))
}

/// Reads the settings between members; `None` without TLS.
///
/// # Errors
///
/// A flag requires another flag that is not set, or contradicts another flag. Only the first error is returned.
pub fn peers(flags: &Flags, data_dir: &Path, urls: &[Url]) -> Result<Option<Tls>, Fault> {
    let ca_key = file(flags, "ca-key-file");
    if ca_key.is_some() && file(flags, PEERS.authorities).is_none() {
        return Err((
            "ca-key-file",
            "--ca-key-file needs --peer-trusted-ca-file with the certificate of that CA".into(),
        ));
    }

    let common_names = list(flags, "peer-cert-allowed-cn");
    if !common_names.is_empty() && file(flags, PEERS.authorities).is_none() {
        let reason = "--peer-cert-allowed-cn needs --peer-trusted-ca-file: without it no certificate is asked for";
        return Err(("peer-cert-allowed-cn", reason.into()));
    }

    let Some(mut tls) = read(flags, &PEERS, data_dir, urls)? else { return Ok(None) };
    tls.ca_key = ca_key;

    // A certificate is either generated, or comes from a CA that the members know.
    match (&tls.generated, &tls.authorities) {
        (None, None) => {
            let reason =
                "--peer-cert-file needs --peer-trusted-ca-file, by which members know each other's certificates";
            return Err(("peer-cert-file", reason.into()));
        }
        (Some(_), Some(_)) => {
            let reason =
                "--peer-auto-tls and --peer-trusted-ca-file exclude each other: no CA knows a generated certificate";
            return Err(("peer-auto-tls", reason.into()));
        }
        _ => {}
    }

    let client_pair = pair(flags, "peer-client-cert-file", "peer-client-key-file")?;
    tls.dialling = Some(client_pair.unwrap_or_else(|| tls.pair.clone()));

    tls.common_names = common_names;
    if !tls.common_names.is_empty() && !tls.host_names.is_empty() {
        let reason = "--peer-cert-allowed-cn and --peer-cert-allowed-hostname exclude each other";
        return Err(("peer-cert-allowed-cn", reason.into()));
    }

    tls.names_users = false;
    tls.checks_address = tls.authorities.is_some() && !is_on(flags, "peer-skip-client-san-verification");
    Ok(Some(tls))
}

/// Reads the settings that both sides have; `None` without a certificate.
fn read(flags: &Flags, names: &SideFlags, data_dir: &Path, urls: &[Url]) -> Result<Option<Tls>, Fault> {
    let (pair, generated) = match pair(flags, names.certificate, names.key)? {
        Some(pair) => (pair, None),
        None if is_on(flags, names.auto) => {
            let file = |name: &str| File { flag: names.auto, path: data_dir.join(names.folder).join(name) };
            let pair = Pair { certificate: file("cert.pem"), key: file("key.pem") };
            (pair, Some(Generated { hosts: hosts(urls), years: years(flags)? }))
        }
        None => {
            refuse_without_certificate(flags, names)?;
            return Ok(None);
        }
    };

    let authorities = file(flags, names.authorities);
    for flag in [names.revoked, names.host_names] {
        if !flags.get(flag).is_empty() && authorities.is_none() {
            return Err((
                flag,
                format!("--{flag} needs --{}: without it no certificate is asked for", names.authorities),
            ));
        }
    }

    Ok(Some(Tls {
        pair,
        dialling: None,
        ca_key: None,
        generated,
        authorities,
        revoked: file(flags, names.revoked),
        common_names: Vec::new(),
        host_names: list(flags, names.host_names),
        names_users: is_on(flags, names.client_auth),
        checks_address: false,
        protocol: protocol(flags)?,
    }))
}

/// For a side that has no certificate, and therefore no TLS, refuses any flag that only works with TLS.
fn refuse_without_certificate(flags: &Flags, names: &SideFlags) -> Result<(), Fault> {
    for name in [names.authorities, names.client_auth, names.revoked, names.host_names] {
        if flags.is_changed(name) {
            return Err((name, format!("--{name} needs --{} and --{}", names.certificate, names.key)));
        }
    }
    Ok(())
}

fn is_on(flags: &Flags, name: &str) -> bool {
    parse_bool(flags.get(name)) == Some(true)
}

fn file(flags: &Flags, flag: &'static str) -> Option<File> {
    match flags.get(flag) {
        "" => None,
        path => Some(File { flag, path: path.into() }),
    }
}

/// The files of two flags that must be set together, or not at all.
fn pair(flags: &Flags, certificate: &'static str, key: &'static str) -> Result<Option<Pair>, Fault> {
    match (file(flags, certificate), file(flags, key)) {
        (Some(certificate), Some(key)) => Ok(Some(Pair { certificate, key })),
        (None, None) => Ok(None),
        (Some(_), None) => Err((certificate, format!("--{certificate} needs --{key}"))),
        (None, Some(_)) => Err((key, format!("--{key} needs --{certificate}"))),
    }
}

fn list(flags: &Flags, flag: &str) -> Vec<String> {
    flags.get(flag).split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

/// The validity of a generated certificate.
fn years(flags: &Flags) -> Result<u16, Fault> {
    let flag = "self-signed-cert-validity";
    let years = parse_uint(flags.get(flag)).ok().and_then(|years| u16::try_from(years).ok()).unwrap_or(u16::MAX);
    if !(1..=CERTIFICATE_YEARS_MAX).contains(&years) {
        let reason =
            format!("--{flag} must be between 1 and {CERTIFICATE_YEARS_MAX} years (set to {})", flags.get(flag));
        return Err((flag, reason));
    }
    Ok(years)
}

/// The hosts of the URLs, and this machine's own names.
fn hosts(urls: &[Url]) -> Vec<String> {
    let hosts = urls.iter().filter(|url| url.socket_path().is_none()).map(Url::host);
    let mut hosts: Vec<_> = hosts.chain(["localhost", "127.0.0.1", "::1"]).map(str::to_owned).collect();
    hosts.retain(|host| !host.is_empty());
    hosts.sort();
    hosts.dedup();
    hosts
}

fn protocol(flags: &Flags) -> Result<Protocol, Fault> {
    let min = flags.get("tls-min-version");
    let max = flags.get("tls-max-version");
    // An empty value sets no bound.
    let tls12 = min != "TLS1.3";
    let tls13 = max != "TLS1.2";
    if !tls12 && !tls13 {
        return Err(("tls-min-version", format!("min version ({min}) is greater than max version ({max})")));
    }

    let flag = "cipher-suites";
    let names = list(flags, flag);
    if !tls12 && !names.is_empty() {
        return Err((flag, "cipher suites cannot be configured when only TLS1.3 is enabled".into()));
    }
    let is_known = |name: &str| offered(name).is_some() || TLS13_SUITES.contains(&name) || NOT_OFFERED.contains(&name);
    if let Some(name) = names.iter().find(|name| !is_known(name)) {
        return Err((flag, format!("unexpected TLS cipher suite {name:?}")));
    }

    // If the flag leaves no suite of TLS 1.2, only TLS 1.3 is spoken.
    let suites: Vec<_> = names.iter().filter_map(|name| offered(name)).collect();
    let excludes_all_suites = suites.is_empty() && !names.is_empty();
    if excludes_all_suites && !tls13 {
        return Err((flag, format!("--{flag} has none of those that are offered: {}", SUITES.join(", "))));
    }
    Ok(Protocol { tls12: tls12 && !excludes_all_suites, tls13, suites })
}

/// Finds `name` among the offered suites. The suffix `_SHA256` may be omitted, because Go knows some suites under both
/// names.
fn offered(name: &str) -> Option<&'static str> {
    SUITES.into_iter().find(|suite| *suite == name || suite.strip_suffix("_SHA256") == Some(name))
}

/// The named cipher suites that are not offered, for a warning.
pub fn suites_not_offered(flags: &Flags) -> Vec<String> {
    let mut names = list(flags, "cipher-suites");
    names.retain(|name| NOT_OFFERED.contains(&name.as_str()));
    names
}

#[cfg(test)]
mod tests {
    use super::super::findings::Findings;
    use super::*;

    fn flags(args: &[&str]) -> Flags {
        let args: Vec<_> = args.iter().map(ToString::to_string).collect();
        let mut findings = Findings::default();
        let flags = Flags::parse(&args, &mut findings).unwrap();
        assert_eq!(findings, Findings::default());
        flags
    }

    fn clients(args: &[&str]) -> Result<Option<Tls>, Fault> {
        super::clients(&flags(args), Path::new("/d"), &[Url::parse("https://10.0.0.1:1").unwrap()])
    }

    fn peers(args: &[&str]) -> Result<Option<Tls>, Fault> {
        super::peers(&flags(args), Path::new("/d"), &[])
    }

    const PAIR: [&str; 2] = ["--cert-file=a", "--key-file=b"];
    const PEER_PAIR: [&str; 3] = ["--peer-cert-file=a", "--peer-key-file=b", "--peer-trusted-ca-file=c"];

    #[test]
    fn a_flag_without_those_that_it_needs_is_refused() {
        for (args, reason) in [
            (&["--key-file=b"][..], "--key-file needs --cert-file"),
            (&["--client-cert-auth"], "--client-cert-auth needs --cert-file and --key-file"),
            (&["--client-crl-file=x"], "--client-crl-file needs --cert-file and --key-file"),
            (
                &[&PAIR[..], &["--client-crl-file=x"]].concat(),
                "--client-crl-file needs --trusted-ca-file: without it no certificate is asked for",
            ),
            (
                &[&PAIR[..], &["--client-cert-auth"]].concat(),
                "--client-cert-auth needs --trusted-ca-file: without it the certificates of any authority would do",
            ),
            (
                &["--auto-tls", "--self-signed-cert-validity=0"],
                "--self-signed-cert-validity must be between 1 and 100 years (set to 0)",
            ),
            (&[&PAIR[..], &["--cipher-suites=x"]].concat(), "unexpected TLS cipher suite \"x\""),
            (
                &[&PAIR[..], &["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"]].concat(),
                "min version (TLS1.3) is greater than max version (TLS1.2)",
            ),
        ] {
            assert_eq!(clients(args).unwrap_err().1, reason, "{args:?}");
        }
        assert!(peers(&PEER_PAIR[..2]).unwrap_err().1.starts_with("--peer-cert-file needs --peer-trusted-ca-file"));
        let both = [&PEER_PAIR[..], &["--peer-cert-allowed-cn=a", "--peer-cert-allowed-hostname=b"]].concat();
        assert!(peers(&both).unwrap_err().1.contains("exclude each other"));
        assert_eq!((clients(&[]), peers(&[])), (Ok(None), Ok(None)));
    }

    #[test]
    fn allowed_names_of_peers_are_refused_where_no_certificate_is_asked_for() {
        for names in ["--peer-cert-allowed-cn=a", "--peer-cert-allowed-hostname=a"] {
            for args in [&[names][..], &[names, "--peer-auto-tls"]] {
                let (flag, _) = peers(args).unwrap_err();
                assert!(names.contains(flag), "{args:?}");
            }
        }
    }

    #[test]
    fn a_ca_requires_client_certificates_and_client_cert_auth_maps_them_to_users() {
        let tls = clients(&[&PAIR[..], &["--trusted-ca-file=c"]].concat()).unwrap().unwrap();
        assert!(tls.authorities.is_some() && !tls.names_users);
        let tls = clients(&[&PAIR[..], &["--trusted-ca-file=c", "--client-cert-auth"]].concat()).unwrap().unwrap();
        assert!(tls.names_users && !tls.checks_address && tls.dialling.is_none());
        let tls = peers(&PEER_PAIR).unwrap().unwrap();
        assert!(tls.checks_address && tls.dialling == Some(tls.pair));
    }

    #[test]
    fn a_generated_certificate_has_etcds_path_and_names_the_urls_hosts() {
        let tls = clients(&["--auto-tls"]).unwrap().unwrap();
        assert_eq!(tls.pair.certificate.path, Path::new("/d/fixtures/client/cert.pem"));
        let hosts = ["10.0.0.1", "127.0.0.1", "::1", "localhost"].map(str::to_owned).to_vec();
        assert_eq!(tls.generated, Some(Generated { hosts, years: 1 }));
    }

    #[test]
    fn weak_cipher_suites_are_left_out() {
        let suites = "--cipher-suites=TLS_RSA_WITH_AES_128_CBC_SHA,TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305";
        let tls = clients(&[&PAIR[..], &[suites]].concat()).unwrap().unwrap();
        assert_eq!(tls.protocol.suites, ["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"]);
        assert_eq!(suites_not_offered(&flags(&[suites])), ["TLS_RSA_WITH_AES_128_CBC_SHA"]);
        let weak = clients(&[&PAIR[..], &["--cipher-suites=TLS_RSA_WITH_AES_128_CBC_SHA"]].concat()).unwrap().unwrap();
        assert!(!weak.protocol.tls12 && weak.protocol.tls13);
    }
}
