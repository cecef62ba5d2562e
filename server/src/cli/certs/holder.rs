//! The holders of certificates: members and clients, each with a folder of its own.

use super::authority::{Authorities, Ca};
use crate::tls::issue::certificate::Role;
use anyhow::{Context, Result};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// What a holder is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Member,
    Client,
}

impl Kind {
    /// The folder that contains the folders of all holders of this kind.
    pub(super) fn folder(self) -> &'static str {
        match self {
            Self::Member => "members",
            Self::Client => "clients",
        }
    }

    /// The certificates that such a holder has.
    pub(super) fn roles(self) -> &'static [Role] {
        match self {
            Self::Member => &[Role::Server, Role::Peer, Role::Gateway],
            Self::Client => &[Role::Client],
        }
    }

    /// The CAs that it trusts. Members check the certificates of members and clients, and clients check only members.
    pub(super) fn trusted_cas(self) -> &'static [Ca] {
        match self {
            Self::Member => &[Ca::Members, Ca::Clients],
            Self::Client => &[Ca::Members],
        }
    }
}

/// A member or a client.
pub(super) struct Holder {
    kind: Kind,
    pub(super) folder: PathBuf,
}

/// One of a holder's own certificates.
pub(super) struct CertificateFile {
    pub(super) path: PathBuf,
    pub(super) role: Role,
}

/// A missing or outdated file of trusted CAs in a holder's folder.
pub(super) struct StaleCopy<'a> {
    pub(super) path: PathBuf,
    /// The text that it should have.
    pub(super) bundle: &'a str,
}

impl Holder {
    /// Lists all members, and then all clients, in the certificate directory `root`.
    pub(super) fn list_all(root: &Path) -> Result<Vec<Self>> {
        let mut holders = Self::list(root, Kind::Member)?;
        holders.extend(Self::list(root, Kind::Client)?);
        Ok(holders)
    }

    /// Lists the holders of one kind, by name.
    pub(super) fn list(root: &Path, kind: Kind) -> Result<Vec<Self>> {
        let parent = root.join(kind.folder());
        let entries = match std::fs::read_dir(&parent) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.with_context(|| format!("read {}", parent.display()))?,
        };

        let mut holders = Vec::new();
        for entry in entries {
            let entry = entry.with_context(|| format!("read {}", parent.display()))?;
            // A crash may have left a hidden folder behind.
            let is_hidden = entry.file_name().to_string_lossy().starts_with('.');
            if entry.path().is_dir() && !is_hidden {
                holders.push(Self { kind, folder: entry.path() });
            }
        }

        holders.sort_by(|one, other| one.folder.cmp(&other.folder));
        Ok(holders)
    }

    /// Its own certificates.
    pub(super) fn certificates(&self) -> impl Iterator<Item = CertificateFile> {
        let roles = self.kind.roles().iter();
        roles.map(|&role| CertificateFile { path: self.folder.join(format!("{}.crt", role.file())), role })
    }

    /// Compares the holder's files of trusted CAs with `authorities`, and returns those that are out of date.
    pub(super) fn stale_copies<'a>(&self, authorities: &'a Authorities) -> Vec<StaleCopy<'a>> {
        let mut stale = Vec::new();
        for &ca in self.kind.trusted_cas() {
            let path = self.folder.join(ca.file());
            let bundle = authorities.get(ca).bundle.as_str();

            let is_current = std::fs::read_to_string(&path).is_ok_and(|text| text == bundle);
            if !is_current {
                stale.push(StaleCopy { path, bundle });
            }
        }
        stale
    }
}
