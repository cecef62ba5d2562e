//! Certificates that a member makes for itself (`--auto-tls`): they encrypt, and do not authenticate.

use super::files::fault;
use super::setup::Identity;
use super::{now, warning_horizon};
use crate::config::tls::{Fault, File, Generated, Pair};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, date_time_ymd};
use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

const DAY_SECONDS: u64 = 86_400;

/// Generates a certificate and its key, unless a usable pair exists that is not about to expire.
pub(super) fn ensure(pair: &Pair, wanted: &Generated) -> Result<(), Fault> {
    if Identity::read(pair).is_ok_and(|identity| identity.leaf().not_after > warning_horizon()) {
        return Ok(());
    }

    // After a crash between the two writes, key and certificate do not match, and the next start makes new ones.
    let made = make(wanted).map_err(|error| fault(&pair.certificate, error))?;
    write(&pair.key, &made.key)?;
    write(&pair.certificate, &made.certificate)?;

    tracing::info!(file = %pair.certificate.path.display(), hosts = wanted.hosts.join(","), "made a certificate");
    Ok(())
}

/// A certificate and its key, as PEM.
struct PemPair {
    certificate: String,
    key: String,
}

/// Makes a self-signed certificate for both ends of a connection.
fn make(wanted: &Generated) -> Result<PemPair, rcgen::Error> {
    let mut params = CertificateParams::new(wanted.hosts.clone())?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "mechi");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];

    let now = now().unsigned_abs();
    let at = |seconds| date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
    // Clocks of clients may be behind.
    params.not_before = at(now.saturating_sub(DAY_SECONDS));
    params.not_after = at(now + u64::from(wanted.years) * 365 * DAY_SECONDS);

    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    Ok(PemPair { certificate: params.self_signed(&key)?.pem(), key: key.serialize_pem() })
}

fn write(file: &File, text: &str) -> Result<(), Fault> {
    write_privately(&file.path, text).map_err(|error| fault(file, error))
}

/// Atomically writes a file that only its owner can read, and creates its folder.
fn write_privately(path: &Path, text: &str) -> io::Result<()> {
    let folder = path.parent().unwrap_or(Path::new("."));
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;

    let temporary = path.with_extension("new");
    let mut file = OpenOptions::new().create(true).write(true).truncate(true).mode(0o600).open(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    std::fs::rename(&temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_pair_is_made_once_and_again_when_it_is_broken() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| File { flag: "auto-tls", path: dir.path().join("fixtures/client").join(name) };
        let pair = Pair { certificate: file("cert.pem"), key: file("key.pem") };
        let wanted = Generated { hosts: vec!["127.0.0.1".into(), "localhost".into()], years: 1 };
        let read = || std::fs::read(&pair.certificate.path).unwrap();
        ensure(&pair, &wanted).unwrap();
        let first = read();
        ensure(&pair, &wanted).unwrap();
        assert_eq!(read(), first);
        assert_eq!(std::fs::metadata(&pair.key.path).unwrap().permissions().mode() & 0o777, 0o600);
        let made = Identity::read(&pair).unwrap();
        assert!((made.leaf().not_after - now()).unsigned_abs().abs_diff(365 * DAY_SECONDS) < 60);

        std::fs::write(&pair.key.path, "").unwrap();
        ensure(&pair, &wanted).unwrap();
        assert_ne!(read(), first);
        assert!(Identity::read(&pair).is_ok());
    }
}
