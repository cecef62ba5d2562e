//! Reads the TLS files that the flags name. Each error names the flag, the file and what is wrong with it.

use crate::config::tls::{Fault, File};
use crate::limits::TLS_FILE_BYTES_MAX;
use std::collections::BTreeSet;
use std::io::Read;
use std::path::Path;
use x509_parser::parse_x509_crl;

/// Identifies a certificate, as a revocation list does.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CertificateId {
    pub(super) issuer: String,
    pub(super) serial: Vec<u8>,
}

/// The revoked certificates.
pub(super) type Revoked = BTreeSet<CertificateId>;

/// Builds an error that names the file's flag and path, and the `reason`.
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

/// Reads a file, and parses its bytes.
pub(super) fn load<T>(file: &File, parse: fn(&[u8]) -> Result<T, String>) -> Result<T, Fault> {
    read(&file.path).and_then(|bytes| parse(&bytes)).map_err(|reason| fault(file, reason))
}

/// The entries of all revocation lists in a file. As with etcd, a list's signature is not verified: the operator chose
/// the file.
pub(super) fn revoked(bytes: &[u8]) -> Result<Revoked, String> {
    let mut revoked = Revoked::new();
    for der in &mechi_pki::file::revocation_lists(bytes)? {
        let (_, list) = parse_x509_crl(der).map_err(|error| format!("the revocation list is damaged: {error}"))?;
        let issuer = list.issuer().to_string();
        for entry in list.iter_revoked_certificates() {
            revoked.insert(CertificateId { issuer: issuer.clone(), serial: entry.raw_serial().to_vec() });
        }
    }
    Ok(revoked)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tls::testing::{Authority, Wanted};

    fn certificates(bytes: &[u8]) -> Result<Vec<Vec<u8>>, String> {
        Ok(mechi_pki::file::certificates(bytes)?.iter().map(|one| one.der.to_vec()).collect())
    }

    fn key(bytes: &[u8]) -> Result<mechi_pki::PublicKey, String> {
        Ok(mechi_pki::file::private_key(bytes)?.public().clone())
    }

    #[test]
    fn files_are_read_however_they_were_saved() {
        let authority = Authority::new("ca");
        let made = authority.issue_with(Wanted::default());
        let (chain, private) = (certificates(made.certificate.as_bytes()).unwrap(), key(made.key.as_bytes()).unwrap());
        for saved in [
            format!("\u{feff}{}", made.certificate),
            made.certificate.replace('\n', "\r\n"),
            format!("subject=CN = m1\n\n{}", made.certificate),
            format!("{}{}", made.key, made.certificate),
            made.certificate.replacen("-----\n", "-----\nComment: m1\n\n", 1),
            format!("{}\n{}", &made.certificate[..100], made.certificate),
            format!("#{}{}", authority.issue_with(Wanted::default()).certificate, made.certificate),
        ] {
            assert_eq!(certificates(saved.as_bytes()).unwrap(), chain, "{saved:?}");
        }
        assert_eq!(certificates(&chain[0]).unwrap(), chain, "DER");
        assert_eq!(key(made.key.replace('\n', "\r\n").as_bytes()).unwrap(), private);
        assert_eq!(key(&mechi_pki::file::blocks(made.key.as_bytes())[0].der).unwrap(), private, "DER");
        let crl = authority.revoke(&[&made]);
        assert_eq!(revoked(crl.as_bytes()).unwrap().len(), 1);
        assert_eq!(revoked(&mechi_pki::file::blocks(crl.as_bytes())[0].der).unwrap(), revoked(crl.as_bytes()).unwrap());
    }

    #[test]
    fn a_file_of_the_wrong_kind_is_refused_and_its_kind_is_named() {
        let made = Authority::new("ca").issue_with(Wanted::default());
        let (certificate, private) = (made.certificate.as_bytes(), made.key.as_bytes());
        let encrypted = made.key.replace("PRIVATE KEY", "ENCRYPTED PRIVATE KEY");
        for (error, wanted) in [
            (certificates(private).unwrap_err(), "the file has a private key and no certificate"),
            (key(certificate).unwrap_err(), "the file has a certificate and no private key"),
            (revoked(certificate).unwrap_err(), "the file has a certificate and no revocation list"),
            (certificates(b"hello").unwrap_err(), "the file has no certificate"),
            (
                key(encrypted.as_bytes()).unwrap_err(),
                "the private key is encrypted, and no password can be entered here: store it decrypted",
            ),
        ] {
            assert_eq!(error, wanted);
        }
        let with_headers =
            "-----BEGIN EC PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n\nAAAA\n-----END EC PRIVATE KEY-----";
        assert_eq!(key(with_headers.as_bytes()), key(encrypted.as_bytes()));
        let cut = &made.certificate[..made.certificate.len() / 2];
        assert!(certificates(cut.as_bytes()).unwrap_err().starts_with("the file is no valid PEM"), "{cut}");
    }
}
