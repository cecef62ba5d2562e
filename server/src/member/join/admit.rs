//! Answers a machine that asks to join: checks its token, signs its keys, and adds it to the list of members.

use super::{now_ms, token};
use crate::config::reading::Defaults;
use crate::config::safeguards::{AUTHORITIES, Safeguards};
use crate::config::urls::Url;
use crate::limits::CERTIFICATE_NAME_CHARS_MAX;
use crate::member::handle::MemberHandle;
use crate::tls::Sides;
use crate::tls::issue::certificate::Role;
use crate::tls::issue::host::Host;
use anyhow::{Context, Result, anyhow, bail, ensure};
use mechi_core::auth::Caller;
use mechi_proto::mechipb::{self, command};
use serde::{Deserialize, Serialize};

/// The path on a peer URL.
pub const PATH: &str = "/mechi/admit";

/// A machine's request to join.
#[derive(Serialize, Deserialize)]
pub struct Request {
    /// The secret of its token.
    pub secret: String,
    /// The new member's name.
    pub name: String,
    /// Its advertised peer URLs.
    pub peer_urls: Vec<String>,
    /// Its advertised client URLs.
    pub client_urls: Vec<String>,
    /// Signing requests, if it needs certificates.
    pub signing_requests: Option<ByRole>,
    /// The names of its [local safeguards](Safeguards::local).
    pub safeguards: Vec<String>,
}

/// One PEM text for each of a member's two keys.
#[derive(Debug, Serialize, Deserialize)]
pub struct ByRole {
    /// For connections between members.
    pub peer: String,
    /// For connections of clients.
    pub server: String,
}

/// The answer to a machine that was added.
#[derive(Debug, Serialize, Deserialize)]
pub struct Admission {
    /// The value of its `--initial-cluster`.
    pub initial_cluster: String,
    /// Its certificates, if it asked for them.
    pub certificates: Option<Certificates>,
    /// The [safeguards that it inherits](Safeguards::inherited).
    pub safeguards: Defaults,
}

/// What a new member needs for TLS beside its keys.
#[derive(Debug, Serialize, Deserialize)]
pub struct Certificates {
    /// Its own certificates.
    pub own: ByRole,
    /// The CAs of members.
    pub members_ca: String,
    /// The CAs of clients; empty if clients need no certificate.
    pub clients_ca: String,
}

/// Adds the machine to the cluster. It takes part as a learner until it has caught up.
///
/// # Errors
///
/// The token is not valid, the machine lacks one of this member's `safeguards`, the name or a URL is invalid or taken,
/// the keys cannot be signed, or the proposal fails.
pub async fn admit(
    member: &MemberHandle,
    tls: &Sides,
    safeguards: &Safeguards,
    request: &Request,
) -> Result<Admission> {
    // Check the token first, so that a caller without a valid token learns nothing and causes no entry in the log.
    let token_hash = token::secret_hash(&request.secret);
    member.linearize().await?;
    member.reads().state.read().usable_join_token(&token_hash, now_ms())?;
    check_safeguards(safeguards, request)?;

    let Request { name, peer_urls, .. } = request;
    ensure!(
        (1..=CERTIFICATE_NAME_CHARS_MAX).contains(&name.chars().count()) && !name.contains([',', '=']),
        "the name {name:?} must have 1 to {CERTIFICATE_NAME_CHARS_MAX} characters, and neither ',' nor '='"
    );
    let initial_cluster = initial_cluster(member, request)?;
    let stays_learner = false;
    let add = member.new_member(peer_urls.clone(), stays_learner)?;

    // Signing may fail, so it comes before the proposal, which consumes the token. The machine gets the certificates
    // only if the proposal succeeds.
    let certificates = match &request.signing_requests {
        Some(keys) => Some(sign(tls, request, keys)?),
        None => None,
    };

    let join = mechipb::Join { token_hash, add: Some(add), now_ms: now_ms() };
    member.propose(&Caller::Member, command::Request::Join(join)).await?;
    tracing::info!(name, peer_urls = peer_urls.join(","), "added a member that had a join token");
    Ok(Admission { initial_cluster, certificates, safeguards: safeguards.inherited.clone() })
}

/// Refuses a machine that lacks a file or a place with which this member protects the cluster.
fn check_safeguards(own: &Safeguards, request: &Request) -> Result<()> {
    let is_issued = |flag: &str| request.signing_requests.is_some() && AUTHORITIES.contains(&flag);
    let lacking = own.local.keys().filter(|flag| !request.safeguards.contains(flag) && !is_issued(flag));

    let flags = Vec::from_iter(lacking.map(|flag| format!("--{flag}")));
    ensure!(
        flags.is_empty(),
        "its member runs with {}, and the cluster would be open or without backups if this machine did not. Copy the \
         files, and repeat the command with these flags; the token is not used up",
        flags.join(", ")
    );
    Ok(())
}

/// Builds the new member's `--initial-cluster`, using the other members' ids as their names.
///
/// Fails if another member has its name or one of its peer URLs.
fn initial_cluster(member: &MemberHandle, request: &Request) -> Result<String> {
    let Request { name, peer_urls, .. } = request;

    let mut entries: Vec<String> = peer_urls.iter().map(|url| format!("{name}={url}")).collect();
    for other in member.members() {
        let id = other.id;
        if other.name == *name || other.peer_ur_ls.iter().any(|url| peer_urls.contains(url)) {
            bail!(
                "member {id:x} has this name or peer URL: choose another, or first run `mechictl member remove {id:x}`"
            );
        }
        entries.extend(other.peer_ur_ls.iter().map(|url| format!("{id:x}={url}")));
    }
    Ok(entries.join(","))
}

/// Makes certificates for the hosts in the new member's URLs.
fn sign(tls: &Sides, request: &Request, keys: &ByRole) -> Result<Certificates> {
    let peers = tls.peers.as_ref().context("the members of this cluster use no TLS")?;

    let mut hosts = Vec::new();
    for text in request.peer_urls.iter().chain(&request.client_urls) {
        let url = Url::parse(text).map_err(anyhow::Error::msg)?;
        if url.socket_path().is_none() {
            hosts.push(url.host().parse().map_err(|why| anyhow!("the host of {url}: {why}"))?);
        }
    }
    let hosts = Host::with_loopback(&hosts);

    // Fail early if the members' flags would make them refuse the new certificate.
    let (common_names, host_names) = peers.allowed_names();
    ensure!(
        common_names.is_empty() || common_names.split(',').any(|allowed| allowed == request.name),
        "the members would refuse a certificate for the name {:?}, since --peer-cert-allowed-cn allows only \
         {common_names}: join with one of these as --name",
        request.name
    );
    let is_allowed = |name: &str| name.parse().is_ok_and(|allowed| hosts.contains(&allowed));
    ensure!(
        host_names.is_empty() || host_names.split(',').any(is_allowed),
        "the members would refuse a certificate for the hosts in this machine's URLs, since \
         --peer-cert-allowed-hostname allows only {host_names}: advertise one of these"
    );

    Ok(Certificates {
        own: ByRole {
            peer: peers.sign(&keys.peer, Role::Peer, &request.name, &hosts)?,
            server: peers.sign(&keys.server, Role::Server, &request.name, &hosts)?,
        },
        members_ca: peers.authorities_pem(),
        clients_ca: tls.clients.as_ref().map(|clients| clients.authorities_pem()).unwrap_or_default(),
    })
}
