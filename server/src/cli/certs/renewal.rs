//! `mechi certs renew`: new certificates for the same keys. So a server that reads certificate and key during a renewal
//! always finds a matching pair, and their private keys need not be on this machine.

use super::authority::{Authority, Ca};
use super::{CLIENTS, MEMBERS, files, roles_of, trusted_by};
use crate::tls::issue::certificate::{Certificate, Role, seconds};
use anyhow::{Context, Result, ensure};
use rcgen::{PublicKeyData, SubjectPublicKeyInfo};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// How long before its end a CA is renewed: all members and clients need the new certificate by then.
const CA_DAYS_AHEAD: u32 = 365;

/// The outcome of a renewal.
#[derive(Default)]
pub(super) struct Renewal {
    /// Renewed certificates, with their new ends.
    pub(super) renewed: Vec<(PathBuf, u64)>,
    /// Those that are valid for long enough, with their ends.
    pub(super) kept: Vec<(PathBuf, u64)>,
    /// Those that could not be renewed, with the reason.
    pub(super) failed: Vec<(PathBuf, String)>,
}

/// Renews the certificates that expire in the next `within` seconds; `None` renews all.
///
/// - Errors: the folder has no CAs, or they are damaged.
pub(super) fn renew(folder: &Path, within: Option<u64>) -> Result<Renewal> {
    let mut renewal = Renewal::default();
    for authority in Authority::both(folder)? {
        let period = authority.certificate.period;
        // A CA that is valid for a short time is renewed in the last half of it.
        let ahead = seconds(CA_DAYS_AHEAD).min(period.length() / 2);
        let is_due = within.is_none_or(|within| period.ends_within(within.max(ahead)));
        let renewed = if is_due { authority.renew() } else { Ok(()) };
        renewal.note(authority.path, renewed.map(|()| is_due));
    }
    let authorities = Authority::both(folder)?;
    for holder in holders(folder)? {
        renewal.update_copies(&holder, &authorities);
        for (path, role) in holder.certificates() {
            let renewed = renew_one(&authorities[Ca::of(role) as usize], &path, role, within);
            renewal.note(path, renewed);
        }
    }
    Ok(renewal)
}

/// Renews a certificate if it is due; returns whether it was.
fn renew_one(authority: &Authority, path: &Path, role: Role, within: Option<u64>) -> Result<bool> {
    let old = Certificate::read(path)?;
    ensure!(old.is_signed_by(&authority.certificate), "the key of {} has not signed it", authority.path.display());
    let key = path.with_extension("key");
    if key.exists() {
        let is_pair = files::read_key(&key)?.subject_public_key_info() == old.public_key;
        ensure!(is_pair, "{} is not its key", key.display());
    }
    if !within.is_none_or(|within| old.period.ends_within(within)) {
        return Ok(false);
    }
    let key = SubjectPublicKeyInfo::from_der(&old.public_key)?;
    let name = old.common_name.as_deref().unwrap_or_default();
    let renewed = authority.sign(role, name, &old.hosts, old.period.again(), &key)?;
    files::replace(path, &renewed)?;
    Ok(true)
}

impl Renewal {
    /// Brings a holder's copies of the trusted CAs up to date.
    pub(super) fn update_copies(&mut self, holder: &Holder, authorities: &[Authority; 2]) {
        for (copy, bundle) in holder.stale_copies(authorities) {
            let replaced = files::replace(&copy, bundle);
            self.note(copy, replaced.map(|()| true));
        }
    }

    /// Notes whether the certificate was renewed, with its end.
    pub(super) fn note(&mut self, path: PathBuf, renewed: Result<bool>) {
        match renewed.and_then(|is_renewed| Ok((is_renewed, Certificate::read(&path)?.period.until))) {
            Ok((true, until)) => self.renewed.push((path, until)),
            Ok((false, until)) => self.kept.push((path, until)),
            Err(why) => self.failed.push((path, format!("{why:#}"))),
        }
    }
}

/// The folder of a member or a client.
pub(super) struct Holder {
    kind: &'static str,
    folder: PathBuf,
}

impl Holder {
    /// Its own certificates.
    pub(super) fn certificates(&self) -> impl Iterator<Item = (PathBuf, Role)> {
        roles_of(self.kind).iter().map(|role| (self.folder.join(format!("{}.crt", role.file())), *role))
    }

    /// Its copies of the trusted CAs that are outdated, each with the right text.
    pub(super) fn stale_copies<'a>(&self, authorities: &'a [Authority; 2]) -> Vec<(PathBuf, &'a str)> {
        let copy = |ca: &Ca| (self.folder.join(ca.file()), authorities[*ca as usize].bundle.as_str());
        let copies = trusted_by(self.kind).iter().map(copy);
        copies.filter(|(copy, bundle)| std::fs::read_to_string(copy).ok().as_deref() != Some(bundle)).collect()
    }
}

/// All members, and then all clients.
pub(super) fn holders(folder: &Path) -> Result<Vec<Holder>> {
    let mut holders = Vec::new();
    for kind in [MEMBERS, CLIENTS] {
        holders.extend(names(&folder.join(kind))?.into_iter().map(|folder| Holder { kind, folder }));
    }
    Ok(holders)
}

/// The folders of all members or clients, by name.
pub(super) fn names(folder: &Path) -> Result<Vec<PathBuf>> {
    let entries = match std::fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("read {}", folder.display()))?,
    };
    let mut found = Vec::new();
    for entry in entries {
        let entry = entry.with_context(|| format!("read {}", folder.display()))?;
        // A crash may have left a hidden one behind.
        if entry.path().is_dir() && !entry.file_name().to_string_lossy().starts_with('.') {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}
