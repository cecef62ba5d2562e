//! Reads a certificate's subject, hosts and expiry time.

use std::net::IpAddr;
use std::time::{SystemTime, UNIX_EPOCH};
use tokio_rustls::rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

/// Now, as Unix time in seconds.
pub(super) fn now() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_secs()).unwrap_or(i64::MAX)
}

pub(super) fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    parse_x509_certificate(certificate).ok().map(|(_, parsed)| parsed)
}

/// The subject, and the expiry as Unix time.
pub(super) fn validity(certificate: &CertificateDer<'_>) -> Option<(String, i64)> {
    let parsed = parse(certificate)?;
    Some((parsed.subject().to_string(), parsed.validity().not_after.timestamp()))
}

pub(super) fn has_expired(certificate: &CertificateDer<'_>) -> bool {
    validity(certificate).is_none_or(|(_, end)| end < now())
}

/// The common name of the subject, if there is exactly one that is not empty.
pub(super) fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let parsed = parse(certificate)?;
    let mut names = parsed.subject().iter_common_name();
    let (name, other) = (names.next()?, names.next());
    name.as_str().ok().filter(|name| !name.is_empty() && other.is_none()).map(str::to_owned)
}

/// The addresses and the host names that it is for.
pub(super) fn hosts(certificate: &CertificateDer<'_>) -> (Vec<IpAddr>, Vec<String>) {
    let (mut addresses, mut names) = (Vec::new(), Vec::new());
    let Some(parsed) = parse(certificate) else { return (addresses, names) };
    let Ok(Some(alternatives)) = parsed.subject_alternative_name() else { return (addresses, names) };
    for name in &alternatives.value.general_names {
        match name {
            GeneralName::DNSName(name) => names.push((*name).to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                addresses.extend(v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)));
            }
            _ => {}
        }
    }
    (addresses, names)
}

/// A Unix time for people.
pub(super) fn shown(seconds: i64) -> String {
    jiff::Timestamp::from_second(seconds).map_or_else(|_| format!("{seconds} s"), |time| time.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::testing::{Authority, Wanted};

    #[test]
    fn names_hosts_and_validity_are_read() {
        let made = Authority::new("ca").issue(Wanted {
            name: "m1",
            hosts: &["127.0.0.1", "::1", "m1.example"],
            ..Wanted::default()
        });
        let der = made.der();
        assert_eq!(common_name(&der).as_deref(), Some("m1"));
        let (addresses, names) = hosts(&der);
        assert_eq!(
            (addresses, names),
            (vec!["127.0.0.1".parse().unwrap(), "::1".parse().unwrap()], vec!["m1.example".into()])
        );
        assert!(!has_expired(&der));
        let old = Authority::new("ca").issue(Wanted { years: (1990, 2000), ..Wanted::default() });
        assert!(has_expired(&old.der()));
        assert_eq!(validity(&old.der()).map(|(_, end)| shown(end)).as_deref(), Some("2000-01-01T00:00:00Z"));
    }

    #[test]
    fn a_certificate_without_one_clear_name_names_no_user() {
        let made = Authority::new("ca").issue(Wanted { name: "", ..Wanted::default() });
        assert_eq!(common_name(&made.der()), None);
        assert_eq!(common_name(&CertificateDer::from(b"no certificate".to_vec())), None);
    }
}
