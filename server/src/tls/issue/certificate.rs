//! Reads and makes certificates.

use super::host::Host;
use anyhow::{Context, Result, anyhow, ensure};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose,
    SanType, SerialNumber, date_time_ymd,
};
use std::fs;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use x509_parser::extensions::GeneralName;
use x509_parser::pem::{Pem, parse_x509_pem};

const DAY_SECONDS: u64 = 24 * 60 * 60;

/// A new certificate is backdated by this many seconds, since the clocks of machines differ.
const CLOCK_SKEW_SECONDS: u64 = 60 * 60;

/// When a certificate is valid, in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Period {
    pub(crate) from: u64,
    pub(crate) until: u64,
}

impl Period {
    /// A period of `days` days from now.
    pub(crate) fn days(days: u32) -> Self {
        Self { from: now() - CLOCK_SKEW_SECONDS, until: now() + u64::from(days) * DAY_SECONDS }
    }

    /// A period of the same length from now.
    pub(crate) fn renewed(self) -> Self {
        let from = now() - CLOCK_SKEW_SECONDS;
        Self { from, until: from + self.length() }
    }

    /// Its length in seconds.
    pub(crate) fn length(self) -> u64 {
        self.until.saturating_sub(self.from)
    }

    /// Whether it ends within `seconds`, or has ended.
    pub(crate) fn ends_within(self, seconds: u64) -> bool {
        self.until < now() + seconds
    }
}

/// Converts days to seconds.
pub(crate) fn seconds(days: u32) -> u64 {
    u64::from(days) * DAY_SECONDS
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |now| now.as_secs())
}

/// What this program needs to know of a certificate.
#[derive(Clone)]
pub(crate) struct Certificate {
    der: Vec<u8>,
    pub(crate) common_name: Option<String>,
    pub(crate) hosts: Vec<Host>,
    pub(crate) period: Period,
    pub(crate) is_ca: bool,
    pub(crate) serial: SerialNumber,
    /// The public key with its algorithm, as DER.
    pub(crate) public_key: Vec<u8>,
}

impl Certificate {
    /// Reads the first certificate in a PEM file.
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let pem = fs::read(path).with_context(|| format!("read {}", path.display()))?;
        Self::parse(&pem).with_context(|| format!("{} is damaged", path.display()))
    }

    /// Reads all certificates in a PEM file.
    pub(crate) fn read_all(path: &Path) -> Result<Vec<Self>> {
        let file = fs::read(path).with_context(|| format!("read {}", path.display()))?;
        let all = Pem::iter_from_buffer(&file).map(|pem| Self::from_block(&pem?));
        all.collect::<Result<_>>().with_context(|| format!("{} is damaged", path.display()))
    }

    fn parse(pem: &[u8]) -> Result<Self> {
        let (_, block) = parse_x509_pem(pem).map_err(|_| anyhow!("it is not a PEM file"))?;
        Self::from_block(&block)
    }

    fn from_block(pem: &Pem) -> Result<Self> {
        ensure!(pem.label == "CERTIFICATE", "it holds no certificate but a {}", pem.label);
        let parsed = pem.parse_x509().map_err(|_| anyhow!("its certificate is malformed"))?;

        let common_name = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
        let names = parsed.subject_alternative_name().map_err(|_| anyhow!("its alternative names are malformed"))?;
        let hosts = names.iter().flat_map(|names| &names.value.general_names).filter_map(host).collect();

        let time = |time: i64| time.try_into().unwrap_or(0);
        let period = Period {
            from: time(parsed.validity().not_before.timestamp()),
            until: time(parsed.validity().not_after.timestamp()),
        };

        Ok(Self {
            common_name: common_name.map(str::to_owned),
            hosts,
            period,
            is_ca: parsed.is_ca(),
            serial: SerialNumber::from_slice(parsed.raw_serial()),
            public_key: parsed.public_key().raw.to_vec(),
            der: pem.contents.clone(),
        })
    }

    /// Whether the key of `ca` signed this certificate.
    pub(crate) fn is_signed_by(&self, ca: &Self) -> bool {
        let Ok((_, own)) = x509_parser::parse_x509_certificate(&self.der) else { return false };
        let Ok((_, ca)) = x509_parser::parse_x509_certificate(&ca.der) else { return false };
        own.verify_signature(Some(ca.public_key())).is_ok()
    }
}

/// The host in an alternative name; `None` for other kinds of names.
fn host(name: &GeneralName<'_>) -> Option<Host> {
    match name {
        GeneralName::DNSName(name) => Some(Host::Name((*name).to_owned())),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(|octets| IpAddr::V4(Ipv4Addr::from(octets)));
            let v6 = <[u8; 16]>::try_from(*bytes).map(|octets| IpAddr::V6(Ipv6Addr::from(octets)));
            v4.or(v6).ok().map(Host::Address)
        }
        _ => None,
    }
}

/// The use of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// A member presents it to its clients.
    Server,
    /// A member presents it to other members, on both incoming and outgoing connections.
    Peer,
    /// etcd's HTTP gateway presents it when it connects to its own member's client port. It has no common name, so it
    /// does not identify a user.
    Gateway,
    /// A client presents it to members.
    Client,
}

impl Role {
    /// The name of its files, without their extension.
    pub(crate) fn file(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Peer => "peer",
            Self::Gateway => "gateway",
            Self::Client => "client",
        }
    }

    fn usages(self) -> Vec<ExtendedKeyUsagePurpose> {
        match self {
            Self::Server => vec![ExtendedKeyUsagePurpose::ServerAuth],
            Self::Peer => vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth],
            Self::Gateway | Self::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
        }
    }

    /// The certificate for a member or user, before it is signed.
    pub(crate) fn certificate(self, name: &str, hosts: &[Host], period: Period) -> Result<CertificateParams> {
        let hosts = if matches!(self, Self::Server | Self::Peer) { hosts } else { &[] };
        let mut subject = DistinguishedName::new();
        match self {
            Self::Gateway => subject.push(DnType::OrganizationName, "mechi gateway"),
            _ => subject.push(DnType::CommonName, name),
        }

        let mut params = base_params(subject, period)?;
        params.subject_alt_names = hosts.iter().map(alternative_name).collect::<Result<_>>()?;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = self.usages();
        params.use_authority_key_identifier_extension = true;
        Ok(params)
    }
}

/// The certificate of a CA, before it is signed.
pub(crate) fn ca_certificate(name: &str, period: Period) -> Result<CertificateParams> {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, name);
    let mut params = base_params(subject, period)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// What every certificate has: a subject, a period and a serial number.
fn base_params(subject: DistinguishedName, period: Period) -> Result<CertificateParams> {
    ensure!(period.length() > 0, "the certificate would never be valid");

    let time = |seconds| date_time_ymd(1970, 1, 1) + Duration::from_secs(seconds);
    let mut params = CertificateParams::default();
    params.distinguished_name = subject;
    params.not_before = time(period.from);
    params.not_after = time(period.until);

    // Use a random serial number. The default is derived from the key, which a member's certificates may share.
    let random = || RandomState::new().build_hasher().finish();
    let mut serial = [random().to_be_bytes(), random().to_be_bytes()].concat();
    // The number must be positive, and may have no leading zeros.
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from(serial));
    Ok(params)
}

fn alternative_name(host: &Host) -> Result<SanType> {
    Ok(match host {
        Host::Address(address) => SanType::IpAddress(*address),
        Host::Name(name) => SanType::DnsName(name.clone().try_into().context("a host's name")?),
    })
}
