//! The two CAs of a folder, and their successors during a rotation.
//!
//! The phase of a rotation is recorded only in the files. The first step creates the folder `ca/next`, the second
//! creates the file `signs` in it, and the third removes the folder. Each of these changes is atomic.

use crate::tls::issue::certificate::{Certificate, Period, Role, ca_certificate};
use crate::tls::issue::files;
use crate::tls::issue::host::Host;
use anyhow::{Context, Result, bail, ensure};
use rcgen::{Issuer, KeyPair, PublicKeyData};
use std::path::{Path, PathBuf};

/// The subfolder of the certificate directory that holds both CAs.
pub(super) const FOLDER: &str = "ca";

/// The folder of the new CAs during a rotation.
const NEXT_FOLDER: &str = "ca/next";

/// An empty marker file. Once it exists, certificates are signed by the new CAs.
const SIGNS_MARKER: &str = "ca/next/signs";

/// How far a rotation of the CAs has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// No rotation is in progress.
    Settled,
    /// Old and new CAs are trusted, and the old ones sign.
    Trusting,
    /// Old and new CAs are trusted, and the new ones sign.
    Issuing,
}

impl Phase {
    /// Reads the phase from the files.
    pub(super) fn of(folder: &Path) -> Result<Self> {
        let has = |name: &str| folder.join(name).try_exists().with_context(|| format!("read {}", folder.display()));
        Ok(match (has(NEXT_FOLDER)?, has(SIGNS_MARKER)?) {
            (false, _) => Self::Settled,
            (true, false) => Self::Trusting,
            (true, true) => Self::Issuing,
        })
    }
}

/// Creates the folder `path` with two new CAs.
pub(super) fn create_both(path: &Path, period: Period) -> Result<()> {
    files::create_folder(path, &[Ca::Members.create(period)?, Ca::Clients.create(period)?].concat())
}

/// Enters [`Phase::Trusting`].
pub(super) fn begin_rotation(folder: &Path, period: Period) -> Result<()> {
    create_both(&folder.join(NEXT_FOLDER), period)
}

/// Enters [`Phase::Issuing`].
pub(super) fn switch_signer(folder: &Path) -> Result<()> {
    files::replace(&folder.join(SIGNS_MARKER), "")
}

/// Overwrites the old CAs with the new ones.
pub(super) fn replace_old(folder: &Path) -> Result<()> {
    for ca in [Ca::Members, Ca::Clients] {
        for file in [ca.file(), ca.key_file()] {
            let text = read(&folder.join(NEXT_FOLDER).join(file))?;
            files::replace(&folder.join(FOLDER).join(file), &text)?;
        }
    }
    Ok(())
}

/// Enters [`Phase::Settled`], after [`replace_old`].
pub(super) fn end_rotation(folder: &Path) -> Result<()> {
    files::remove_folder(&folder.join(NEXT_FOLDER))
}

fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))
}

/// Which CA. There are two, so that no client's certificate is accepted as a member's, nor the reverse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ca {
    Members,
    Clients,
}

impl Ca {
    /// The CA that signs the certificates of a role.
    fn of(role: Role) -> Self {
        match role {
            Role::Server | Role::Peer => Self::Members,
            Role::Gateway | Role::Client => Self::Clients,
        }
    }

    /// The name of the CA's certificate file, both in `ca/` and in the folders of members and clients.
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
    fn create(self, period: Period) -> Result<[(&'static str, String); 2]> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = ca_certificate(self.name(), period)?.self_signed(&key)?;
        Ok([(self.file(), certificate.pem()), (self.key_file(), key.serialize_pem())])
    }
}

/// The two CAs that currently sign certificates.
pub(super) struct Authorities {
    members: Authority,
    clients: Authority,
}

impl Authorities {
    /// Reads the CAs with their keys.
    ///
    /// # Errors
    ///
    /// The folder has no CAs, or one is damaged, or other users can read its key.
    pub(super) fn read(folder: &Path) -> Result<Self> {
        Ok(Self { members: Authority::open(folder, Ca::Members)?, clients: Authority::open(folder, Ca::Clients)? })
    }

    pub(super) fn get(&self, ca: Ca) -> &Authority {
        match ca {
            Ca::Members => &self.members,
            Ca::Clients => &self.clients,
        }
    }

    /// The CA that signs the certificates of a role.
    pub(super) fn signer_of(&self, role: Role) -> &Authority {
        self.get(Ca::of(role))
    }

    pub(super) fn both(&self) -> [&Authority; 2] {
        [&self.members, &self.clients]
    }
}

/// A CA that can sign.
pub(super) struct Authority {
    ca: Ca,
    pub(super) certificate: Certificate,
    /// The file with that certificate.
    pub(super) path: PathBuf,
    /// The trusted CAs as PEM: this one, and during a rotation its predecessor or successor.
    pub(super) bundle: String,
    /// The same CAs, parsed.
    trusted: Vec<Certificate>,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn open(folder: &Path, ca: Ca) -> Result<Self> {
        let shown = folder.display();
        if !folder.join(FOLDER).is_dir() {
            bail!("{shown} has no folder {FOLDER}/: `mechi certs init` makes it, and --dir names another place");
        }
        let phase = Phase::of(folder)?;

        // The CA that signs.
        let signing_folder = folder.join(if phase == Phase::Issuing { NEXT_FOLDER } else { FOLDER });
        let path = signing_folder.join(ca.file());
        let key_path = signing_folder.join(ca.key_file());
        let certificate = Certificate::read(&path)?;
        let key = files::read_key(&key_path)?;

        ensure!(certificate.is_ca, "{} is not the certificate of a CA", path.display());
        if certificate.public_key != key.subject_public_key_info() {
            bail!("{} is not the key of {}", key_path.display(), path.display());
        }
        let issuer = Issuer::from_ca_cert_pem(&read(&path)?, key);
        let issuer = issuer.with_context(|| format!("{} is damaged", path.display()))?;

        // The CAs that are trusted.
        let trusted_folders: &[&str] = if phase == Phase::Settled { &[FOLDER] } else { &[NEXT_FOLDER, FOLDER] };
        let trusted_paths: Vec<PathBuf> =
            trusted_folders.iter().map(|name| folder.join(name).join(ca.file())).collect();
        let mut trusted = Vec::new();
        for trusted_path in &trusted_paths {
            trusted.extend(Certificate::read_all(trusted_path)?);
        }

        Ok(Self { ca, certificate, path, bundle: read_bundle(&trusted_paths)?, trusted, issuer })
    }

    /// Whether one of the trusted CAs has signed `certificate`.
    pub(super) fn trusts(&self, certificate: &Certificate) -> bool {
        self.trusted.iter().any(|ca| certificate.is_signed_by(ca))
    }

    /// Whether `ca` is one of the trusted CAs. It compares public keys, so a certificate from before a renewal matches
    /// too.
    pub(super) fn includes(&self, ca: &Certificate) -> bool {
        self.trusted.iter().any(|trusted| trusted.public_key == ca.public_key)
    }

    /// Fails if another program made the CA.
    pub(super) fn check_origin(&self) -> Result<()> {
        if self.certificate.common_name.as_deref() != Some(self.ca.name()) {
            bail!("{} was not made by `mechi certs init`: renew it where it was made", self.path.display());
        }
        Ok(())
    }

    /// Issues a certificate for a public key, and returns it as PEM. The certificate may expire after the CA, since the
    /// CA can be renewed.
    ///
    /// # Errors
    ///
    /// The CA has expired.
    pub(super) fn sign(
        &self,
        role: Role,
        name: &str,
        hosts: &[Host],
        period: Period,
        key: &impl PublicKeyData,
    ) -> Result<String> {
        self.issue(&role.certificate(name, hosts, period)?, key)
    }

    fn issue(&self, params: &rcgen::CertificateParams, key: &impl PublicKeyData) -> Result<String> {
        if self.certificate.period.ends_within(0) {
            bail!("{} has expired: `mechi certs renew` renews it", self.path.display());
        }
        Ok(params.signed_by(key, &self.issuer)?.pem())
    }

    /// Issues a certificate for `key` with the same name, hosts and length of validity as `old`, starting now.
    ///
    /// It keeps the serial number, by which a revocation list names it. A revoked holder thus stays revoked.
    pub(super) fn sign_again(&self, old: &Certificate, role: Role, key: &impl PublicKeyData) -> Result<String> {
        let name = old.common_name.as_deref().unwrap_or_default();
        let mut params = role.certificate(name, &old.hosts, old.period.renewed())?;
        params.serial_number = Some(old.serial.clone());
        self.issue(&params, key)
    }

    /// Renews the CA's own certificate with the same length of validity. The key and the name do not change, so issued
    /// certificates verify against both the old and the new CA certificate.
    ///
    /// # Errors
    ///
    /// Another program made the CA.
    pub(super) fn renew(&self) -> Result<()> {
        self.check_origin()?;

        let unsigned = ca_certificate(self.ca.name(), self.certificate.period.renewed())?;
        let renewed = unsigned.self_signed(self.issuer.key())?;
        files::replace(&self.path, &renewed.pem())
    }
}

/// Joins PEM files.
fn read_bundle(paths: &[PathBuf]) -> Result<String> {
    let mut pems = Vec::new();
    for path in paths {
        let mut pem = read(path)?;
        if !pem.ends_with('\n') {
            pem.push('\n');
        }
        pems.push(pem);
    }

    // The last step of a rotation overwrites the old CA with the new one, so the same certificate may appear twice.
    pems.dedup();
    Ok(pems.concat())
}
