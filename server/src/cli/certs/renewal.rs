//! `mechi certs renew`: new certificates for the same keys.
//!
//! The keys do not change. So a server that reloads during a renewal always finds a matching certificate and key, and
//! the private keys of the *holders* (members and clients) need not be on this machine. If one file fails, the others
//! are still renewed.

use super::authority::{Authorities, Authority};
use super::holder::{CertificateFile, Holder, StaleCopy};
use crate::tls::issue::certificate::{Certificate, Period, seconds};
use crate::tls::issue::files;
use anyhow::{Result, ensure};
use rcgen::{PublicKeyData, SubjectPublicKeyInfo};
use std::path::{Path, PathBuf};

/// How many days before its expiry a CA is renewed. This leaves time to deploy it to all members and clients.
const CA_DAYS_AHEAD: u32 = 365;

/// Which certificates to renew.
#[derive(Clone, Copy)]
pub(super) enum Due {
    All,
    /// The certificates that expire within this many seconds.
    Within(u64),
}

impl Due {
    fn includes(self, period: Period) -> bool {
        match self {
            Self::All => true,
            Self::Within(seconds) => period.ends_within(seconds),
        }
    }
}

/// What happened to a file that was processed successfully.
#[derive(Clone, Copy)]
pub(super) enum Change {
    Replaced,
    Kept,
}

/// The outcome of a renewal, or of a step of a rotation.
#[derive(Default)]
pub(super) struct Renewal {
    /// The files that were replaced.
    pub(super) renewed: Vec<Valid>,
    /// Those that are valid for long enough.
    pub(super) kept: Vec<Valid>,
    /// Those that could not be replaced.
    pub(super) failed: Vec<Failed>,
}

/// A file with a certificate.
#[derive(Debug, PartialEq)]
pub(super) struct Valid {
    pub(super) path: PathBuf,
    /// When the certificate expires, in seconds since 1970.
    pub(super) until: u64,
}

/// A file that could not be replaced.
#[derive(Debug, PartialEq)]
pub(super) struct Failed {
    pub(super) path: PathBuf,
    pub(super) reason: String,
}

/// Renews the CAs and the certificates that are due.
///
/// # Errors
///
/// The folder has no CAs, or they are damaged.
pub(super) fn renew(folder: &Path, due: Due) -> Result<Renewal> {
    let mut renewal = Renewal::default();
    for authority in Authorities::read(folder)?.both() {
        renewal.record(authority.path.clone(), renew_ca(authority, due));
    }

    // The CAs are read again, so that the holders get the renewed ones.
    let authorities = Authorities::read(folder)?;
    for holder in Holder::list_all(folder)? {
        renewal.update_copies(&holder, &authorities);
        for file in holder.certificates() {
            let change = renew_certificate(authorities.signer_of(file.role), &file, due);
            renewal.record(file.path, change);
        }
    }
    Ok(renewal)
}

fn renew_ca(authority: &Authority, due: Due) -> Result<Change> {
    // A short-lived CA would always be due, so renew it only in the second half of its validity.
    let period = authority.certificate.period;
    let ahead_seconds = seconds(CA_DAYS_AHEAD).min(period.length() / 2);
    if !due.includes(period) && !period.ends_within(ahead_seconds) {
        return Ok(Change::Kept);
    }

    authority.renew()?;
    Ok(Change::Replaced)
}

/// Checks a holder's certificate, and renews it if it is due.
fn renew_certificate(authority: &Authority, file: &CertificateFile, due: Due) -> Result<Change> {
    let old = Certificate::read(&file.path)?;
    ensure!(old.is_signed_by(&authority.certificate), "the key of {} has not signed it", authority.path.display());

    let key_path = file.path.with_extension("key");
    if key_path.exists() {
        let is_pair = files::read_key(&key_path)?.subject_public_key_info() == old.public_key;
        ensure!(is_pair, "{} is not its key", key_path.display());
    }
    if !due.includes(old.period) {
        return Ok(Change::Kept);
    }

    let key = SubjectPublicKeyInfo::from_der(&old.public_key)?;
    let renewed = authority.sign_again(&old, file.role, &key)?;
    files::replace(&file.path, &renewed)?;
    Ok(Change::Replaced)
}

impl Renewal {
    /// Brings a holder's copies of the trusted CAs up to date.
    pub(super) fn update_copies(&mut self, holder: &Holder, authorities: &Authorities) {
        for StaleCopy { path, bundle } in holder.stale_copies(authorities) {
            let change = files::replace(&path, bundle).map(|()| Change::Replaced);
            self.record(path, change);
        }
    }

    /// Records what has happened to a file, with the expiry time that is read back from it.
    pub(super) fn record(&mut self, path: PathBuf, change: Result<Change>) {
        let read_back = change.and_then(|change| Ok((change, Certificate::read(&path)?.period.until)));
        match read_back {
            Ok((Change::Replaced, until)) => self.renewed.push(Valid { path, until }),
            Ok((Change::Kept, until)) => self.kept.push(Valid { path, until }),
            Err(why) => self.failed.push(Failed { path, reason: format!("{why:#}") }),
        }
    }
}
