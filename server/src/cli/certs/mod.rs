//! `mechi certs`: makes, renews and rotates the TLS certificates of members and clients, with two CAs in a folder.
//!
//! ```text
//! ca/             members-ca.crt, .key   clients-ca.crt, .key
//! ca/next/        the same during a rotation, and from its second step on the empty file `signs`
//! members/NAME/   server, peer, gateway: each .crt and .key; members-ca.crt, clients-ca.crt
//! clients/NAME/   client: .crt and .key; members-ca.crt
//! ```

mod arguments;
mod authority;
mod renewal;
mod rotation;
mod show;
#[cfg(test)]
mod tests;

use crate::limits::CERTIFICATE_DAYS_MAX;
use crate::tls::issue::host::Host;
use crate::tls::issue::{certificate, files};
use anyhow::{Context, Result, bail};
pub(super) use arguments::Arguments;
use arguments::{Command, Form};
use authority::{Authority, Ca};
use certificate::{Certificate, Period, Role};
use rcgen::KeyPair;
use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

const MEMBERS: &str = "members";
const CLIENTS: &str = "clients";

/// What a command has done.
enum Done {
    /// The folder has its CAs.
    Made { folder: PathBuf, until: u64 },
    /// There is a new member.
    Member { folder: PathBuf, name: String, hosts: Vec<Host>, until: u64 },
    /// There is a new client; with the hosts of the members, one for each.
    Client { folder: PathBuf, name: String, until: u64, members: Vec<Host> },
    /// Certificates were renewed.
    Renewed(renewal::Renewal),
    /// A step of a rotation has run.
    Rotated { folder: PathBuf, step: rotation::Step, files: renewal::Renewal },
}

/// Runs a command; `args` are those after `certs`.
///
/// - Shape: exit code 1 after an error. `--help` and invalid arguments (exit code 2) exit the process at once.
pub fn run(args: &[OsString]) -> ExitCode {
    let arguments = mechi_text::arguments::parse_from::<Arguments>(args);
    match execute(&arguments) {
        Ok(done) => {
            let text = match arguments.output {
                Form::Simple => show::text(&done),
                Form::Json => show::json(&done),
            };
            // A reader that closed the pipe has seen enough.
            let _ = std::io::stdout().write_all(text.as_bytes());
            match done {
                Done::Renewed(files) | Done::Rotated { files, .. } if !files.failed.is_empty() => ExitCode::FAILURE,
                _ => ExitCode::SUCCESS,
            }
        }
        Err(error) => {
            eprintln!("mechi certs: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn execute(arguments: &Arguments) -> Result<Done> {
    // The printed flags also work in other directories.
    let folder = std::path::absolute(&arguments.dir).with_context(|| format!("find {}", arguments.dir.display()))?;
    match &arguments.command {
        Command::Init { days } => init(folder, Period::days(*days)),
        Command::AddMember { name, hosts, days } => add_member(&folder, name, hosts, Period::days(*days)),
        Command::AddClient { name, days } => add_client(&folder, name, Period::days(*days)),
        Command::Renew { all, within } => {
            renewal::renew(&folder, (!all).then_some(certificate::seconds(*within))).map(Done::Renewed)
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
    let all = Host::with_loopback(hosts);
    let (folder, until) = add(folder, MEMBERS, name, &all, period)?;
    Ok(Done::Member { folder, name: name.to_owned(), hosts: all, until })
}

fn add_client(folder: &Path, name: &str, period: Period) -> Result<Done> {
    let members = members(folder);
    let (folder, until) = add(folder, CLIENTS, name, &[], period)?;
    Ok(Done::Client { folder, name: name.to_owned(), until, members })
}

/// Makes the folder of a member or client; returns it and the end of its certificates.
fn add(folder: &Path, kind: &str, name: &str, hosts: &[Host], period: Period) -> Result<(PathBuf, u64)> {
    let own = folder.join(kind).join(name);
    if own.symlink_metadata().is_ok() {
        let shown = own.display();
        bail!("{shown} exists already: `mechi certs renew` renews it; for new keys or hosts, remove it first");
    }
    let authorities = Authority::both(folder)?;
    let mut files = Vec::new();
    let mut until = period.until;
    for role in roles_of(kind) {
        let authority = &authorities[Ca::of(*role) as usize];
        let key = KeyPair::generate()?;
        files.push((format!("{}.crt", role.file()), authority.sign(*role, name, hosts, period, &key)?));
        files.push((format!("{}.key", role.file()), key.serialize_pem()));
        until = until.min(authority.certificate.period.until);
    }
    for ca in trusted_by(kind) {
        files.push((ca.file().to_owned(), authorities[*ca as usize].bundle.clone()));
    }
    files::create_folder(&own, &files)?;
    Ok((own, until))
}

/// The certificates of a member or a client.
fn roles_of(kind: &str) -> &'static [Role] {
    if kind == MEMBERS { &[Role::Server, Role::Peer, Role::Gateway] } else { &[Role::Client] }
}

/// The CAs whose certificates members or clients need: members check both, clients the members.
fn trusted_by(kind: &str) -> &'static [Ca] {
    if kind == MEMBERS { &[Ca::Members, Ca::Clients] } else { &[Ca::Members] }
}

/// The parser of a validity in days.
fn days() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(1..=i64::from(CERTIFICATE_DAYS_MAX))
}

/// One host of each member, for the endpoints that a client gets.
fn members(folder: &Path) -> Vec<Host> {
    let names = renewal::names(&folder.join(MEMBERS)).unwrap_or_default();
    let certificates = names.iter().filter_map(|name| Certificate::read(&name.join("server.crt")).ok());
    let is_exact = |host: &Host| !matches!(host, Host::Name(name) if name.starts_with('*'));
    certificates.filter_map(|certificate| certificate.hosts.into_iter().find(is_exact)).collect()
}
