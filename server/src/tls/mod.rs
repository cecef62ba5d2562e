//! TLS for every listener and for the connections between members.
//!
//! All handshakes are made here, so that every connection gets the same checks. A member has two *sides*, one for
//! clients and one for other members, and each has a [`Tls`]. A `Tls` holds a `Setup`, which contains the rustls
//! configurations that were built from the side's files. A reload replaces the setup as a whole, so a handshake never
//! sees a mix of old and new files.
//!
//! The modules, in reading order:
//! - a handshake: `files`, `rules` (what is required of the other end's certificate), `setup`, `address` (where a
//!   member connects from);
//! - the member's own certificates: `self_check`, `generated`, [`reload`];
//! - the certificates of others: `clients` (when they expire), [`join`] (for a machine that has none yet), `issue`.

mod address;
mod clients;
mod files;
mod generated;
pub(crate) mod issue;
pub mod join;
mod limits;
pub mod reload;
mod rules;
mod self_check;
mod setup;
#[cfg(test)]
pub(crate) mod testing;

use crate::config::Config;
use crate::config::limits::FAREWELL_TIMEOUT;
use crate::config::tls as settings;
use crate::config::tls::Fault;
use crate::config::urls::Url;
use crate::limits::CERTIFICATE_WARNING;
use clients::{ClientCertificates, Validity};
use mechi_pki::{Certificate, Check};
use parking_lot::RwLock;
use self_check::{Side, Warning};
use setup::Setup;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{SystemTime, UNIX_EPOCH};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::rustls::{HandshakeKind, ServerConnection};
use tokio_rustls::{LazyConfigAcceptor, TlsConnector};
use tokio_rustls::{client, server};
use tokio_util::either::Either;

/// The TCP or unix stream on which TLS runs.
pub type Socket = Either<TcpStream, UnixStream>;

/// The TLS state for either clients or other members. It uses the newest version of the files that could be loaded.
#[derive(Debug)]
pub struct Tls {
    settings: settings::Tls,
    /// The advertised hosts, at which the other end reaches this member.
    hosts: Vec<String>,
    /// Host names of the cluster's members, for certificates with a wildcard.
    members: RwLock<Vec<String>>,
    /// The setup for new handshakes. Open connections watch it for revocations.
    current: watch::Sender<Arc<Setup>>,
    prefers_http1: AtomicBool,
    /// Tracks when the clients' certificates expire. `None` on the peer side, because each member reports its own
    /// certificates.
    client_certificates: Option<ClientCertificates>,
}

/// The two TLS sides of this member. A side that does not use TLS is `None`.
#[derive(Clone, Debug, Default)]
pub struct Sides {
    /// TLS for the client, metrics and health listeners.
    pub clients: Option<Arc<Tls>>,
    /// Between members.
    pub peers: Option<Arc<Tls>>,
}

impl Sides {
    /// Reads all files, and generates self-signed certificates if the settings ask for them.
    ///
    /// # Errors
    ///
    /// The same as for [`check`].
    pub fn load(config: &Config) -> anyhow::Result<Self> {
        let members = config.initial_cluster.iter().flat_map(BTreeMap::values).flatten();
        let members: Vec<_> = members.map(|url| url.host().to_owned()).collect();
        let load = |settings: &Option<settings::Tls>, advertised: &[Url]| -> anyhow::Result<Option<Arc<Tls>>> {
            let Some(settings) = settings else { return Ok(None) };
            match Tls::load(settings, secure_hosts(advertised), members.clone()) {
                Ok(tls) => Ok(Some(tls)),
                Err((_, reason)) => Err(anyhow::Error::msg(reason)),
            }
        };

        if let Some(warning) = self_check::shared_authority(config) {
            warning.log();
        }
        Ok(Self {
            clients: load(&config.client_tls, &config.advertise_client_urls)?,
            peers: load(&config.peer_tls, &config.advertise_peer_urls)?,
        })
    }
}

/// Checks that the files in the settings can be loaded. Unlike a start, it does not generate a certificate.
///
/// # Errors
///
/// Names a flag, its file, and what is wrong with the file.
pub fn check(settings: &settings::Tls) -> Result<(), Fault> {
    // A generated certificate is made when the member starts.
    if settings.generated.is_some() && !settings.pair.certificate.path.exists() {
        return Ok(());
    }
    Setup::read(settings, &[]).map(drop)
}

/// The warnings that a start would log. Files that cannot be read are errors of [`check`].
pub fn warnings(config: &Config) -> Vec<String> {
    let sides = [(&config.client_tls, &config.advertise_client_urls), (&config.peer_tls, &config.advertise_peer_urls)];

    let mut texts = Vec::new();
    for (settings, advertised) in sides {
        let Some(settings) = settings else { continue };
        let Ok(setup) = Setup::read(settings, &[]) else { continue };
        let side = Side { settings, hosts: &secure_hosts(advertised) };
        texts.extend(side.warnings(&setup).iter().map(Warning::text));
    }

    if let Some(warning) = self_check::shared_authority(config) {
        texts.push(warning.text());
    }
    texts
}

/// The hosts of the URLs that use TLS over TCP.
fn secure_hosts(advertised: &[Url]) -> Vec<String> {
    let secure = advertised.iter().filter(|url| url.is_secure() && url.socket_path().is_none());
    secure.map(|url| url.host().to_owned()).collect()
}

impl Tls {
    fn load(settings: &settings::Tls, hosts: Vec<String>, members: Vec<String>) -> Result<Arc<Self>, Fault> {
        if let Some(generated) = &settings.generated {
            generated::ensure(&settings.pair, generated)?;
        }
        let setup = Setup::read(settings, &[])?;

        let is_for_peers = settings.pair.certificate.flag.starts_with("peer-");
        let tls = Self {
            settings: settings.clone(),
            hosts,
            members: RwLock::new(members),
            current: watch::Sender::new(Arc::new(setup)),
            prefers_http1: AtomicBool::default(),
            client_certificates: if is_for_peers { None } else { Some(ClientCertificates::default()) },
        };
        tls.warn_of_refusals();
        Ok(Arc::new(tls))
    }

    /// Answers a handshake.
    ///
    /// # Errors
    ///
    /// [`io::ErrorKind::InvalidData`] with the reason if one end refuses the other, or an error of the connection.
    pub async fn accept<I>(&self, io: I) -> io::Result<server::TlsStream<I>>
    where
        I: AsyncRead + AsyncWrite + Unpin,
    {
        let setup = self.current.borrow().clone();
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), io).await?;

        let asks_to_join = handshake.client_hello().alpn().is_some_and(|names| names.eq([join::PROTOCOL]));
        let mut config = match &setup.signer {
            Some(signer) if asks_to_join => signer.accepting.clone(),
            _ => setup.accepting.clone(),
        };
        if self.prefers_http1.load(Relaxed) {
            // This moves HTTP/2 from the first place to the last.
            Arc::make_mut(&mut config).alpn_protocols.rotate_left(1);
        }

        let stream = match handshake.into_stream(config).into_fallible().await {
            Ok(stream) => stream,
            Err((refusal, io)) => {
                let _ = timeout(FAREWELL_TIMEOUT, close_gracefully(io)).await;
                return Err(refusal);
            }
        };

        let (_, connection) = stream.get_ref();
        check_resumed_session(&setup, connection)?;
        Ok(stream)
    }

    /// Sets whether HTTP/1 is chosen for a client that offers both HTTP/1 and HTTP/2. This does not affect gRPC
    /// clients, which offer only HTTP/2.
    pub fn prefer_http1(&self, prefers: bool) {
        self.prefers_http1.store(prefers, Relaxed);
    }

    /// Whether the other end lacks the certificate that this side requires. It may then only ask to join.
    pub fn is_joiner<I>(&self, stream: &server::TlsStream<I>) -> bool {
        self.settings.authorities.is_some() && stream.get_ref().1.peer_certificates().is_none()
    }

    /// Resolves once a certificate of this chain is revoked.
    ///
    /// Each connection awaits this future for as long as it is open. The future therefore also marks a client's
    /// certificate as in use, for the warnings about its expiry.
    pub async fn revoked(&self, chain: &[CertificateDer<'static>]) {
        let _in_use = self.note_use(chain);

        // A certificate that cannot be parsed counts as revoked, unless the revocation list is empty.
        let is_revoked = |setup: &Arc<Setup>| {
            let is_listed = |der: &CertificateDer<'_>| {
                Certificate::parse(der).ok().is_none_or(|parsed| setup.rules.is_revoked(&parsed))
            };
            let has_list = !setup.rules.revoked.read().is_empty();
            has_list && chain.iter().any(is_listed)
        };
        self.current.subscribe().wait_for(is_revoked).await.expect("`self` holds the sender");
    }

    /// Counts a client's certificate as in use until the result is dropped.
    fn note_use(&self, chain: &[CertificateDer<'static>]) -> Option<Arc<()>> {
        let client_certificates = self.client_certificates.as_ref()?;
        let leaf = Certificate::parse(chain.first()?).ok()?;
        let validity = Validity { begin: leaf.not_before, end: leaf.not_after };
        Some(client_certificates.connected(&leaf.common_name, validity, now()))
    }

    /// Sets the peer URLs of the cluster's members.
    pub fn set_members<'a>(&self, urls: impl IntoIterator<Item = &'a Url>) {
        *self.members.write() = urls.into_iter().map(|url| url.host().to_owned()).collect();
    }

    /// The user that a client's certificate identifies: its common name, which may be empty. Returns `None` if the
    /// settings do not treat common names as users.
    pub fn user<I>(&self, stream: &server::TlsStream<I>) -> Option<String> {
        if !self.settings.names_users {
            return None;
        }
        Some(Certificate::parse(peer_leaf(stream)?).ok()?.common_name)
    }

    /// Checks that the names in the other end's certificate resolve to its remote address, as etcd does between
    /// members.
    ///
    /// # Errors
    ///
    /// No name matches. The message contains the address and the names.
    pub async fn check_address<I>(
        &self,
        stream: &server::TlsStream<I>,
        from: Option<SocketAddr>,
    ) -> Result<(), String> {
        if !self.settings.checks_address {
            return Ok(());
        }
        let Some(certificate) = peer_leaf(stream) else { return Ok(()) };
        let Some(from) = from else { return Ok(()) };

        let members = self.members.read().clone();
        address::check(&Certificate::parse(certificate)?, from.ip(), &members).await
    }

    /// Begins a handshake with the member at `host`; `protocol` is the ALPN protocol name.
    ///
    /// # Errors
    ///
    /// Those of [`Tls::accept`].
    pub async fn connect<I>(&self, host: &str, io: I, protocol: &[u8]) -> io::Result<client::TlsStream<I>>
    where
        I: AsyncRead + AsyncWrite + Unpin,
    {
        let dialling = self.current.borrow().dialling.clone();
        let config = dialling.ok_or_else(|| refusal("these TLS settings are for listeners alone"))?;
        let name = mechi_pki::server_name(host).map_err(|_| refusal(&format!("{host:?} is no host's name")))?;

        let connector = TlsConnector::from(config);
        connector.with_alpn(vec![protocol.to_vec()]).connect(name, io).await
    }
}

/// Ends a connection after a refused handshake, and reads what the other end still sends. Closing with unread bytes
/// would send a TCP reset, which may overtake the TLS alert.
async fn close_gracefully(mut io: impl AsyncRead + AsyncWrite + Unpin) -> io::Result<()> {
    io.shutdown().await?;
    tokio::io::copy(&mut io, &mut tokio::io::sink()).await?;
    Ok(())
}

/// Checks the chain of a resumed session again. It was checked when the session began, and may have expired since.
fn check_resumed_session(setup: &Setup, connection: &ServerConnection) -> io::Result<()> {
    if connection.handshake_kind() != Some(HandshakeKind::Resumed) {
        return Ok(());
    }

    let mut chain = Vec::new();
    for der in connection.peer_certificates().unwrap_or_default() {
        chain.push(Certificate::parse(der).map_err(|why| refusal(&why))?);
    }

    let Some((leaf, others)) = chain.split_first() else { return Ok(()) };
    setup.rules.check(leaf, others, None, now()).map_err(|error| refusal(&error.to_string()))
}

/// The other end's own certificate, if it has shown one.
fn peer_leaf<I>(stream: &server::TlsStream<I>) -> Option<&CertificateDer<'static>> {
    let (_, connection) = stream.get_ref();
    connection.peer_certificates()?.first()
}

fn refusal(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// Now, as Unix time in seconds.
fn now() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}

/// A certificate that expires before this Unix time counts as about to expire.
fn warning_horizon() -> i64 {
    now().saturating_add_unsigned(CERTIFICATE_WARNING.as_secs())
}

/// Formats a Unix time.
fn format_time(seconds: i64) -> String {
    jiff::Timestamp::from_second(seconds).map_or_else(|_| format!("{seconds} s"), |time| time.to_string())
}

#[cfg(test)]
mod tests {
    use super::testing::{Authority, Ends, Wanted, shake};
    use super::*;

    /// Two members that trust one CA; `other` has signed the certificate of the second.
    fn members(authority: &Authority, other: &Authority, wanted: Wanted<'_>) -> (Ends, Ends) {
        let (ours, theirs) = (Ends::peer(authority), Ends::peer(authority));
        let made = other.issue_with(wanted);
        theirs.write("cert.pem", &made.certificate);
        theirs.write("key.pem", &made.key);
        (ours, theirs)
    }

    #[tokio::test]
    async fn a_refused_certificate_is_explained_at_both_ends() {
        let (authority, other) = (Authority::new("ca"), Authority::new("other"));
        for (signer, wanted, our_reason, their_reason) in [
            (&other, Wanted::default(), "UnknownIssuer", "UnknownCA"),
            (
                &authority,
                Wanted { name: "guest", ..Wanted::default() },
                "is not among the allowed ones",
                "CertificateUnknown",
            ),
        ] {
            let (mut ours, theirs) = members(&authority, signer, wanted);
            ours.settings.common_names = vec!["m1".into()];
            let (ours, theirs) = (ours.load(), theirs.load());
            let refused = shake(&ours, &theirs).await.unwrap_err();
            let (server, client) = refused.split_once("; client: ").unwrap();
            assert!(server.contains(our_reason) && client.contains(their_reason), "{refused}");
            let refused = shake(&theirs, &ours).await.unwrap_err();
            let (server, client) = refused.split_once("; client: ").unwrap();
            assert!(client.contains(our_reason) && server.contains(their_reason), "{refused}");
        }
        // A server's certificate must be for the host that was asked for; a client's need not.
        let (ours, theirs) = members(&authority, &authority, Wanted { hosts: &["10.0.0.1"], ..Wanted::default() });
        let (ours, theirs) = (ours.load(), theirs.load());
        shake(&ours, &theirs).await.unwrap();
        let refused = shake(&theirs, &ours).await.unwrap_err();
        assert!(refused.contains("NotValidForName") && refused.contains("BadCertificate"), "{refused}");
    }

    #[test]
    fn an_expired_certificate_is_refused_at_the_start() {
        let authority = Authority::new("ca");
        let (_, theirs) = members(&authority, &authority, Wanted { years: (1990, 2000), ..Wanted::default() });
        let (flag, reason) = check(&theirs.settings).unwrap_err();
        let path = theirs.path("cert.pem").display().to_string();
        assert_eq!(reason, format!("--{flag}={path}: the certificate of CN=m1 has expired on 2000-01-01T00:00:00Z"));
    }

    #[test]
    fn a_file_that_cannot_be_used_is_named_with_its_flag() {
        let authority = Authority::new("ca");
        let ends = Ends::peer(&authority);
        check(&ends.settings).unwrap();
        let refusal = |name: &str, text: &str| {
            let before = std::fs::read_to_string(ends.path(name)).unwrap();
            ends.write(name, text);
            let (flag, reason) = check(&ends.settings).unwrap_err();
            ends.write(name, &before);
            reason.strip_prefix(&format!("--{flag}={}: ", ends.path(name).display())).unwrap().to_owned()
        };
        let other = authority.issue_with(Wanted::default());
        assert_eq!(refusal("key.pem", &other.key), "the key does not belong to the certificate of --peer-cert-file");
        assert_eq!(refusal("cert.pem", ""), "the file is empty");
        assert_eq!(refusal("ca.pem", &other.key), "the file has a private key and no certificate");
    }

    /// GHSA-5x4g-q5rc-36jp: etcd offered weak cipher suites.
    #[tokio::test]
    async fn versions_and_suites_are_what_the_settings_say() {
        let authority = Authority::new("ca");
        let (mut old, new) = (Ends::peer(&authority), Ends::peer(&authority));
        old.settings.protocol.tls13 = false;
        // The certificates have ECDSA keys.
        old.settings.protocol.suites = vec!["TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384"];
        shake(&old.load(), &new.load()).await.unwrap();
        let mut strict = Ends::peer(&authority);
        strict.settings.protocol.tls12 = false;
        assert!(shake(&old.load(), &strict.load()).await.is_err());
        old.settings.protocol.suites = vec!["TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"];
        assert!(shake(&old.load(), &new.load()).await.is_err());
    }

    #[tokio::test]
    async fn generated_certificates_encrypt_without_a_ca() {
        let dir = tempfile::tempdir().unwrap();
        let ends = Ends::peer(&Authority::new("ca"));
        let load = |name: &str| {
            let file = |file: &str| settings::File { flag: "peer-auto-tls", path: dir.path().join(name).join(file) };
            let pair = settings::Pair { certificate: file("cert.pem"), key: file("key.pem") };
            let generated = Some(settings::Generated { hosts: vec!["localhost".into()], years: 1 });
            let dialling = Some(pair.clone());
            let settings = settings::Tls { pair, dialling, generated, authorities: None, ..ends.settings.clone() };
            check(&settings).unwrap();
            Tls::load(&settings, Vec::new(), Vec::new()).unwrap()
        };
        shake(&load("one"), &load("other")).await.unwrap();
    }
}
