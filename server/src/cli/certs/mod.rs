//! `mechi certs`: makes, renews and rotates the TLS certificates of members and clients, with two CAs in a folder.
//!
//! ```text
//! ca/             members-ca.crt, .key   clients-ca.crt, .key
//! ca/next/        the new CAs during a rotation; its second step adds the empty file `signs`
//! members/NAME/   server, peer, gateway: each .crt and .key; members-ca.crt, clients-ca.crt
//! clients/NAME/   client: .crt and .key; members-ca.crt
//! ```

mod arguments;
mod authority;
mod holder;
mod renewal;
mod rotation;
mod show;
#[cfg(test)]
mod tests;

use super::output;
use crate::limits::CERTIFICATE_DAYS_MAX;
use crate::tls::issue::host::Host;
use crate::tls::issue::{certificate, files};
use anyhow::{Context, Result, bail};
pub(super) use arguments::Arguments;
use arguments::{Command, Form};
use authority::Authorities;
use certificate::{Certificate, Period};
use holder::{Holder, Kind};
use rcgen::KeyPair;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// What a command has done. Each `until` is the expiry time of the new certificates, in seconds since 1970.
enum Done {
    /// The folder was created, with both CAs.
    Made { folder: PathBuf, until: u64 },
    /// There is a new member.
    Member { folder: PathBuf, name: String, hosts: Vec<Host>, until: u64 },
    /// There is a new client. `members` has one host of each member.
    Client { folder: PathBuf, name: String, until: u64, members: Vec<Host> },
    /// Certificates were renewed.
    Renewed(renewal::Renewal),
    /// A step of a rotation has run.
    Rotated { folder: PathBuf, step: rotation::Step, files: renewal::Renewal },
}

impl Done {
    /// Whether some files could not be brought up to date.
    fn has_failures(&self) -> bool {
        match self {
            Self::Renewed(files) | Self::Rotated { files, .. } => !files.failed.is_empty(),
            Self::Made { .. } | Self::Member { .. } | Self::Client { .. } => false,
        }
    }
}

/// The folder of a new member or client.
struct Added {
    folder: PathBuf,
    /// When its certificates or their CAs expire, whichever is earlier.
    until: u64,
}

/// Runs a command; `args` are those after `certs`.
///
/// The exit code is 1 after an error. `--help` and invalid arguments (exit code 2) exit the process at once.
pub fn run(args: &[OsString]) -> ExitCode {
    let arguments = mechi_text::arguments::parse_from::<Arguments>(args);
    let done = match execute(&arguments) {
        Ok(done) => done,
        Err(error) => {
            eprintln!("mechi certs: {error:#}");
            return ExitCode::FAILURE;
        }
    };

    let text = match arguments.output {
        Form::Simple => show::text(&done),
        Form::Json => show::json(&done),
    };
    output::print(&text);

    if done.has_failures() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn execute(arguments: &Arguments) -> Result<Done> {
    // With an absolute path, the printed flags also work in other directories.
    let folder = std::path::absolute(&arguments.dir).with_context(|| format!("find {}", arguments.dir.display()))?;

    match &arguments.command {
        Command::Init { days } => init(folder, Period::days(*days)),
        Command::AddMember { name, hosts, days } => add_member(&folder, name, hosts, Period::days(*days)),
        Command::AddClient { name, days } => add_client(&folder, name, Period::days(*days)),
        Command::Renew { all, within } => {
            let due = if *all { renewal::Due::All } else { renewal::Due::Within(certificate::seconds(*within)) };
            renewal::renew(&folder, due).map(Done::Renewed)
        }
        Command::Rotate(step) => {
            rotation::rotate(&folder, *step).map(|files| Done::Rotated { folder, step: *step, files })
        }
    }
}

fn init(folder: PathBuf, period: Period) -> Result<Done> {
    let shown = folder.display();
    if folder.join(authority::FOLDER).exists() {
        bail!("{shown} has its CAs already, and they are not replaced: add members and clients, or name another --dir");
    }
    if folder.exists() && std::fs::read_dir(&folder).with_context(|| format!("read {shown}"))?.next().is_some() {
        bail!("{shown} holds other files: name a new or empty folder with --dir");
    }

    authority::create_both(&folder.join(authority::FOLDER), period)?;
    Ok(Done::Made { folder, until: period.until })
}

fn add_member(folder: &Path, name: &str, hosts: &[Host], period: Period) -> Result<Done> {
    let hosts = Host::with_loopback(hosts);
    let Added { folder, until } = add(folder, Kind::Member, name, &hosts, period)?;
    Ok(Done::Member { folder, name: name.to_owned(), hosts, until })
}

fn add_client(folder: &Path, name: &str, period: Period) -> Result<Done> {
    let members = member_hosts(folder);
    let Added { folder, until } = add(folder, Kind::Client, name, &[], period)?;
    Ok(Done::Client { folder, name: name.to_owned(), until, members })
}

/// Makes the folder of a member or client, with its keys, its certificates, and the CAs that it trusts.
fn add(root: &Path, kind: Kind, name: &str, hosts: &[Host], period: Period) -> Result<Added> {
    let folder = root.join(kind.folder()).join(name);
    if folder.symlink_metadata().is_ok() {
        let shown = folder.display();
        bail!("{shown} exists already: `mechi certs renew` renews it; for new keys or hosts, remove it first");
    }
    let authorities = Authorities::read(root)?;

    let mut contents = Vec::new();
    let mut until = period.until;
    for &role in kind.roles() {
        let authority = authorities.signer_of(role);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        contents.push((format!("{}.crt", role.file()), authority.sign(role, name, hosts, period, &key)?));
        contents.push((format!("{}.key", role.file()), key.serialize_pem()));
        until = until.min(authority.certificate.period.until);
    }
    for &ca in kind.trusted_cas() {
        contents.push((ca.file().to_owned(), authorities.get(ca).bundle.clone()));
    }

    files::create_folder(&folder, &contents)?;
    Ok(Added { folder, until })
}

/// The parser of a validity in days.
fn days() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=i64::from(CERTIFICATE_DAYS_MAX))
}

/// One host of each member, for the endpoints that a client gets. A member that cannot be read is left out.
fn member_hosts(root: &Path) -> Vec<Host> {
    let is_wildcard = |host: &Host| matches!(host, Host::Name(name) if name.starts_with('*'));

    let mut hosts = Vec::new();
    for member in Holder::list(root, Kind::Member).unwrap_or_default() {
        let Ok(certificate) = Certificate::read(&member.folder.join("server.crt")) else { continue };
        if let Some(host) = certificate.hosts.into_iter().find(|host| !is_wildcard(host)) {
            hosts.push(host);
        }
    }
    hosts
}
