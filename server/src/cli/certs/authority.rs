//! The two CAs of a folder.

use crate::tls::issue::certificate::{Certificate, Period, Role, ca_certificate};
use crate::tls::issue::files;
use crate::tls::issue::host::Host;
use anyhow::{Context, Result, bail, ensure};
use rcgen::{Issuer, KeyPair, PublicKeyData};
use std::path::{Path, PathBuf};

/// The folder of both CAs, within that of all certificates.
pub(super) const FOLDER: &str = "ca";

/// Which CA. There are two, so that no client's certificate is accepted as a member's, nor the reverse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ca {
    Members,
    Clients,
}

impl Ca {
    /// The CA that signs the certificates of a role.
    pub(super) fn of(role: Role) -> Self {
        match role {
            Role::Server | Role::Peer => Self::Members,
            Role::Gateway | Role::Client => Self::Clients,
        }
    }

    /// The file with its certificate, here and in the folders of members and clients.
    pub(super) fn file(self) -> &'static str {
        match self {
            Self::Members => "members-ca.crt",
            Self::Clients => "clients-ca.crt",
        }
    }

    fn key_file(self) -> &'static str {
        match self {
            Self::Members => "members-ca.key",
            Self::Clients => "clients-ca.key",
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Members => "mechi members CA",
            Self::Clients => "mechi clients CA",
        }
    }

    /// Makes a new CA; returns its files with their contents.
    pub(super) fn create(self, period: Period) -> Result<[(&'static str, String); 2]> {
        let key = KeyPair::generate()?;
        let certificate = ca_certificate(self.name(), period)?.self_signed(&key)?;
        Ok([(self.file(), certificate.pem()), (self.key_file(), key.serialize_pem())])
    }
}

/// A CA that can sign.
pub(super) struct Authority {
    ca: Ca,
    pub(super) certificate: Certificate,
    /// The same as PEM.
    pub(super) pem: String,
    /// The file with it.
    pub(super) path: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Reads both CAs of a folder, in the order of [`Ca`].
    ///
    /// - Errors: the folder has none, or one is damaged, or other users can read its key.
    pub(super) fn both(folder: &Path) -> Result<[Self; 2]> {
        Ok([Self::open(folder, Ca::Members)?, Self::open(folder, Ca::Clients)?])
    }

    fn open(folder: &Path, ca: Ca) -> Result<Self> {
        let shown = folder.display();
        if !folder.join(FOLDER).is_dir() {
            bail!("{shown} has no folder {FOLDER}/: `mechi certs init` makes it, and --dir names another place");
        }
        let (path, key_path) = (folder.join(FOLDER).join(ca.file()), folder.join(FOLDER).join(ca.key_file()));
        let certificate = Certificate::read(&path)?;
        let key = files::read_key(&key_path)?;
        ensure!(certificate.is_ca, "{} is not the certificate of a CA", path.display());
        if certificate.public_key != key.subject_public_key_info() {
            bail!("{} is not the key of {}", key_path.display(), path.display());
        }
        let pem = std::fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
        let issuer = Issuer::from_ca_cert_pem(&pem, key).with_context(|| format!("{} is damaged", path.display()))?;
        Ok(Self { ca, certificate, pem, path, issuer })
    }

    /// Signs the certificate of a public key; returns it as PEM. It may end after the CA, which can be renewed.
    ///
    /// - Errors: the CA has expired.
    pub(super) fn sign(
        &self,
        role: Role,
        name: &str,
        hosts: &[Host],
        period: Period,
        key: &impl PublicKeyData,
    ) -> Result<String> {
        if self.certificate.period.ends_within(0) {
            bail!("{} has expired: `mechi certs renew` renews it", self.path.display());
        }
        let params = role.certificate(name, hosts, period)?;
        Ok(params.signed_by(key, &self.issuer)?.pem())
    }

    /// Renews the CA's own certificate, for as long as it was valid before. Since key and name stay the same, all
    /// certificates that it signed stay valid, also for programs that have the old one.
    ///
    /// - Errors: another program made the CA.
    pub(super) fn renew(&self) -> Result<()> {
        let name = self.ca.name();
        if self.certificate.common_name.as_deref() != Some(name) {
            bail!("{} was not made by `mechi certs init`: renew it where it was made", self.path.display());
        }
        let renewed = ca_certificate(name, self.certificate.period.again())?.self_signed(self.issuer.key())?;
        files::replace(&self.path, &renewed.pem())
    }
}
