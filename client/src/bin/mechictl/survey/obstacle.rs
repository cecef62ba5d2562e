//! Why an endpoint does not answer: its name, the connection, the handshake, or either side's certificate.

use super::probe;
use super::urls::{address_and_host, is_secure};
use futures_util::future::join;
use std::error::Error;
use std::fmt;
use std::io::{self, ErrorKind};
use std::time::Duration;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_rustls::rustls::{self, CertificateError};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The host name does not resolve. Holds the reason.
    Name(String),
    /// The connection was refused, so nothing listens there.
    Refused,
    /// The connection could not be established. Holds the reason.
    Unreachable(String),
    /// The server accepts the connection, but does not respond.
    Silent,
    NeedsTls,
    HasNoTls,
    /// The server's certificate has expired at this Unix time.
    ServerExpired(i64),
    /// The server's certificate is for these other hosts.
    WrongHost(Vec<String>),
    UnknownIssuer,
    /// Any other flaw of the server's certificate.
    ServerCertificate(String),
    /// The server refuses the client's certificate, or the lack of one, with this TLS alert.
    ClientCertificate(String),
    /// Something answers, with an error that names no cause.
    Other(String),
}

impl Obstacle {
    /// Classifies the failure of a request over HTTP.
    pub(crate) fn of(error: &(dyn Error + 'static)) -> Self {
        let mut texts = Vec::new();

        for cause in std::iter::successors(Some(error), |&error| error.source()) {
            texts.push(cause.to_string());
            let Some(io_error) = cause.downcast_ref::<io::Error>() else { continue };

            match io_error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
                Some(rustls::Error::InvalidCertificate(flaw)) => return Self::of_server_certificate(flaw),
                Some(rustls::Error::InvalidMessage(_)) => return Self::HasNoTls,
                _ => {}
            }
            match io_error.kind() {
                // `NotFound` means that the path of a unix socket does not exist.
                ErrorKind::ConnectionRefused | ErrorKind::NotFound => return Self::Refused,
                ErrorKind::TimedOut
                | ErrorKind::HostUnreachable
                | ErrorKind::NetworkUnreachable
                | ErrorKind::AddrNotAvailable
                | ErrorKind::PermissionDenied => return Self::Unreachable(io_error.to_string()),
                _ => {}
            }
        }

        let text = texts.join(": ");
        Self::of_alert(&text).unwrap_or(Self::Other(text))
    }

    fn of_server_certificate(flaw: &CertificateError) -> Self {
        match flaw {
            CertificateError::ExpiredContext { not_after, .. } => {
                Self::ServerExpired(not_after.as_secs().try_into().unwrap_or(i64::MAX))
            }
            CertificateError::NotValidForNameContext { presented, .. } => Self::WrongHost(presented.clone()),
            CertificateError::UnknownIssuer | CertificateError::BadSignature => Self::UnknownIssuer,
            CertificateError::Other(rule) => Self::ServerCertificate(rule.to_string()),
            other => Self::ServerCertificate(other.to_string()),
        }
    }

    /// Finds a TLS alert about the client's certificate in an error's text. We must search the text, because the HTTP/2
    /// library discards the typed error.
    pub(crate) fn of_alert(text: &str) -> Option<Self> {
        let (_, rest) = text.split_once("received fatal alert: ")?;
        let alert: String = rest.chars().take_while(char::is_ascii_alphanumeric).collect();

        let is_about_certificate = alert.contains("Certificate") || ["UnknownCA", "DecryptError"].contains(&&*alert);
        is_about_certificate.then_some(Self::ClientCertificate(alert))
    }

    /// Resolves the endpoint's host name, and returns an obstacle if that fails.
    pub(crate) async fn of_name(endpoint: &str, time_limit: Duration) -> Option<Self> {
        let (_, host) = address_and_host(endpoint);
        if endpoint.starts_with("unix") || host.is_empty() || host.contains('/') {
            return None;
        }

        match timeout(time_limit, mechi_net::lookup(&host, 0)).await {
            Ok(Ok(_)) => None,
            Ok(Err(why)) => Some(Self::Name(why.to_string())),
            Err(_) => Some(Self::Name("the name server does not answer in time".to_owned())),
        }
    }

    /// Detects an endpoint with the wrong scheme by connecting both with and without TLS. The original error often does
    /// not reveal this, since many servers just close such a connection.
    pub(crate) async fn of_scheme(endpoint: &str, deadline: Instant) -> Option<Self> {
        if endpoint.starts_with("unix") {
            return None;
        }
        let (address, host) = address_and_host(endpoint);

        let time_limit = deadline.saturating_duration_since(Instant::now()) / 2;
        let probes = join(probe::plain(&address, time_limit), probe::secure(&address, &host, time_limit));
        let (plain, secure) = timeout_at(deadline, probes).await.ok()?;
        let is_plain = plain.is_ok_and(|plain| plain.speaks_http2);
        match (is_secure(endpoint), is_plain, secure.is_ok()) {
            (true, true, false) => Some(Self::HasNoTls),
            (false, false, true) => Some(Self::NeedsTls),
            _ => None,
        }
    }

    /// Whether this obstacle, found by an HTTP request, must also block gRPC calls. Silence or an unclassified error
    /// need not, since the port may serve only gRPC.
    pub(crate) fn stops_calls(&self) -> bool {
        !matches!(self, Self::Silent | Self::Other(_))
    }

    /// Whether the member may be down. All other obstacles come from a server that runs.
    pub(crate) fn is_absence(&self) -> bool {
        matches!(self, Self::Name(_) | Self::Refused | Self::Unreachable(_) | Self::Silent | Self::Other(_))
    }
}

/// Formats the obstacle as the rest of a sentence whose subject is the endpoint.
impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(why) => write!(f, "has a host name that does not resolve ({why})"),
            Self::Refused => write!(f, "refuses connections, so nothing listens there"),
            Self::Unreachable(why) => write!(f, "cannot be reached ({why})"),
            Self::Silent => write!(f, "accepts a connection, but does not answer, so it hangs"),
            Self::NeedsTls => write!(f, "requires TLS"),
            Self::HasNoTls => write!(f, "has no TLS"),
            Self::ServerExpired(_) => write!(f, "has an expired certificate"),
            Self::WrongHost(hosts) => write!(f, "has a certificate only for {}", hosts.join(", ")),
            Self::UnknownIssuer => write!(f, "has a certificate from a CA that is not trusted"),
            Self::ServerCertificate(why) => write!(f, "has an invalid certificate ({why})"),
            Self::ClientCertificate(alert) => write!(f, "refuses the client's certificate ({alert})"),
            Self::Other(why) => write!(f, "does not answer as a member's client URL does ({why})"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_alerts_about_certificates_blame_the_client() {
        let of = |alert: &str| Obstacle::of_alert(&format!("connection error: received fatal alert: {alert}: more"));
        assert_eq!(of("CertificateExpired"), Some(Obstacle::ClientCertificate("CertificateExpired".into())));
        assert_eq!(of("UnknownCA"), Some(Obstacle::ClientCertificate("UnknownCA".into())));
        assert_eq!(of("NoApplicationProtocol"), None);
    }
}
