//! Certificates that a member makes for itself (`--auto-tls`): they encrypt, and do not authenticate.

use super::files::fault;
use super::now;
use super::setup::key_pair;
use crate::config::tls::{Fault, File, Generated, Pair};
use crate::limits::CERTIFICATE_WARNING;
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, date_time_ymd};
use std::fs::{DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::time::Duration;

/// Seconds of a day.
const DAY: u64 = 86_400;

/// Makes the pair unless a usable one is there that is valid for a while.
///
/// - Errors: the files cannot be written.
pub(super) fn ensure(pair: &Pair, wanted: &Generated) -> Result<(), Fault> {
    let mut found = Vec::new();
    let soon = now().saturating_add_unsigned(CERTIFICATE_WARNING.as_secs());
    if key_pair(pair, &mut found).is_ok() && found.iter().all(|one| one.end > soon) {
        return Ok(());
    }
    let (certificate, key) = make(wanted).map_err(|error| fault(&pair.certificate, error))?;
    // After a crash between the two writes, key and certificate do not match, and the next start makes new ones.
    write(&pair.key, &key).and_then(|()| write(&pair.certificate, &certificate))?;
    tracing::info!(file = %pair.certificate.path.display(), hosts = wanted.hosts.join(","), "made a certificate");
    Ok(())
}

fn make(wanted: &Generated) -> Result<(String, String), rcgen::Error> {
    let mut params = CertificateParams::new(wanted.hosts.clone())?;
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "mechi");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let (epoch, now) = (date_time_ymd(1970, 1, 1), now().unsigned_abs());
    let at = |seconds| epoch + Duration::from_secs(seconds);
    // Clocks of clients may be behind.
    params.not_before = at(now.saturating_sub(DAY));
    params.not_after = at(now + u64::from(wanted.years) * 365 * DAY);
    let key = KeyPair::generate()?;
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}

fn write(file: &File, text: &str) -> Result<(), Fault> {
    let folder = file.path.parent().unwrap_or(Path::new("."));
    let written = || -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        let new = file.path.with_extension("new");
        let mut out = OpenOptions::new().create(true).write(true).truncate(true).mode(0o600).open(&new)?;
        out.write_all(text.as_bytes())?;
        out.sync_all()?;
        std::fs::rename(&new, &file.path)
    };
    written().map_err(|error| fault(file, error))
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
        let mut made = Vec::new();
        key_pair(&pair, &mut made).unwrap();
        assert!((made[0].end - now()).unsigned_abs().abs_diff(365 * DAY) < 60);

        std::fs::write(&pair.key.path, "").unwrap();
        ensure(&pair, &wanted).unwrap();
        assert_ne!(read(), first);
        assert!(key_pair(&pair, &mut made).is_ok());
    }
}
