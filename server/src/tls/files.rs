//! Reads certificates, keys and revocation lists. Each error is a sentence that names the file's mistake.

use super::certificate;
use crate::config::tls::{Fault, File};
use crate::limits::TLS_FILE_BYTES_MAX;
use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;
use tokio_rustls::rustls::pki_types::pem::{PemObject, SectionKind};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::parse_x509_crl;

/// Revoked certificates: issuer and serial number.
pub(super) type Revoked = BTreeSet<(String, Vec<u8>)>;

/// Adds flag and path to what is wrong with a file.
pub(super) fn fault(file: &File, reason: impl std::fmt::Display) -> Fault {
    (file.flag, format!("--{}={}: {reason}", file.flag, file.path.display()))
}

/// The bytes of a file.
pub(super) fn read(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path).map_err(|error| error.to_string())?;
    file.take(TLS_FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    match bytes.len() as u64 {
        0 => Err("the file is empty".into()),
        1..=TLS_FILE_BYTES_MAX => Ok(bytes),
        _ => Err(format!("the file has more than {TLS_FILE_BYTES_MAX} bytes")),
    }
}

/// What a file holds: the sections of PEM, or one DER value whose kind is `der`.
fn sections(bytes: &[u8], der: SectionKind) -> Result<Vec<(SectionKind, Vec<u8>)>, String> {
    // A DER value of these kinds is a sequence of more than 127 bytes.
    if matches!(bytes, [0x30, 0x80..=0xff, ..]) {
        return Ok(vec![(der, bytes.to_vec())]);
    }
    // Some editors begin a file with a byte order mark.
    let pem = bytes.strip_prefix(b"\xEF\xBB\xBF").unwrap_or(bytes);
    let read = <(SectionKind, Vec<u8>)>::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
    read.map_err(|error| format!("the file is no valid PEM: {error}"))
}

/// Describes the contents of a file that lacks the `wanted` kind.
fn instead(sections: &[(SectionKind, Vec<u8>)], wanted: &str) -> String {
    let found = match sections.first() {
        Some((SectionKind::Certificate, _)) => "a certificate",
        Some((SectionKind::PrivateKey | SectionKind::RsaPrivateKey | SectionKind::EcPrivateKey, _)) => "a private key",
        Some((SectionKind::Crl, _)) => "a revocation list",
        Some((SectionKind::Csr, _)) => "a request for a certificate",
        Some((SectionKind::PublicKey, _)) => "a public key",
        _ => return format!("the file has no {wanted}"),
    };
    format!("the file has {found} and no {wanted}")
}

/// A chain or a bundle of certificates; never empty.
pub(super) fn certificates(bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, String> {
    let sections = sections(bytes, SectionKind::Certificate)?;
    let found = sections.iter().filter(|(kind, _)| *kind == SectionKind::Certificate);
    let found: Vec<_> = found.map(|(_, der)| CertificateDer::from(der.clone())).collect();
    if found.is_empty() {
        return Err(instead(&sections, "certificate"));
    }
    match found.iter().position(|one| certificate::parse(one).is_none()) {
        Some(at) => Err(format!("certificate {} of the file is damaged", at + 1)),
        None => Ok(found),
    }
}

/// A private key.
pub(super) fn key(bytes: &[u8]) -> Result<PrivateKeyDer<'static>, String> {
    if String::from_utf8_lossy(bytes).contains("ENCRYPTED") {
        return Err(
            "the private key is encrypted, and there is no one to ask for its password: store it decrypted".into()
        );
    }
    if matches!(bytes, [0x30, 0x80..=0xff, ..]) {
        return PrivateKeyDer::try_from(bytes.to_vec()).map_err(|_| "the file is no private key".into());
    }
    let sections = sections(bytes, SectionKind::PrivateKey)?;
    let key = sections.iter().find_map(|(kind, der)| PrivateKeyDer::from_pem(*kind, der.clone()));
    key.ok_or_else(|| instead(&sections, "private key"))
}

/// The entries of all revocation lists in a file. As with etcd, a list's signature is not verified: the operator chose
/// the file.
pub(super) fn revoked(bytes: &[u8]) -> Result<Revoked, String> {
    let sections = sections(bytes, SectionKind::Crl)?;
    let lists: Vec<_> = sections.iter().filter(|(kind, _)| *kind == SectionKind::Crl).collect();
    if lists.is_empty() {
        return Err(instead(&sections, "revocation list"));
    }
    let mut revoked = Revoked::new();
    for (_, der) in lists {
        let (_, list) = parse_x509_crl(der).map_err(|error| format!("the revocation list is damaged: {error}"))?;
        let issuer = list.issuer().to_string();
        revoked.extend(list.iter_revoked_certificates().map(|one| (issuer.clone(), one.raw_serial().to_vec())));
    }
    Ok(revoked)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::testing::{Authority, Wanted};

    #[test]
    fn files_are_read_however_they_were_saved() {
        let authority = Authority::new("ca");
        let made = authority.issue(Wanted::default());
        let (chain, private) = (certificates(made.certificate.as_bytes()).unwrap(), key(made.key.as_bytes()).unwrap());
        for saved in [
            format!("\u{feff}{}", made.certificate),
            made.certificate.replace('\n', "\r\n"),
            format!("subject=CN = m1\n\n{}", made.certificate),
            format!("{}{}", made.key, made.certificate),
        ] {
            assert_eq!(certificates(saved.as_bytes()).unwrap(), chain, "{saved:?}");
        }
        assert_eq!(certificates(&chain[0]).unwrap(), chain, "DER");
        assert_eq!(key(made.key.replace('\n', "\r\n").as_bytes()).unwrap(), private);
        assert_eq!(key(private.secret_der()).unwrap(), private, "DER");
        let crl = authority.revoke(&[&made]);
        assert_eq!(revoked(crl.as_bytes()).unwrap().len(), 1);
        assert_eq!(revoked(&authority.revoke_der(&[&made])).unwrap(), revoked(crl.as_bytes()).unwrap());
    }

    #[test]
    fn a_file_of_the_wrong_kind_is_refused_and_its_kind_is_named() {
        let made = Authority::new("ca").issue(Wanted::default());
        let (certificate, private) = (made.certificate.as_bytes(), made.key.as_bytes());
        let encrypted = made.key.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY");
        for (error, wanted) in [
            (certificates(private).unwrap_err(), "the file has a private key and no certificate"),
            (key(certificate).unwrap_err(), "the file has a certificate and no private key"),
            (revoked(certificate).unwrap_err(), "the file has a certificate and no revocation list"),
            (certificates(b"hello").unwrap_err(), "the file has no certificate"),
            (
                key(encrypted.as_bytes()).unwrap_err(),
                "the private key is encrypted, and there is no one to ask for its password: store it decrypted",
            ),
        ] {
            assert_eq!(error, wanted);
        }
        let cut = &made.certificate[..made.certificate.len() / 2];
        assert!(certificates(cut.as_bytes()).unwrap_err().starts_with("the file is no valid PEM"), "{cut}");
    }
}
