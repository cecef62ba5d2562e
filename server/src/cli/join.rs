//! `mechi join`: asks a cluster to add this machine, keeps the answer in the data directory, and starts the member.
//!
//! A token can be used once, and the member needs the cluster's answer at every start. So the answer goes into the
//! folder `join/` of the data directory: the member's flags, and its keys and certificates. If that folder exists, the
//! cluster is not asked again, and its flags are the defaults of every start, with or without `mechi join`.

use super::action::{self, Action};
use crate::auth::tokens::hash;
use crate::config::backup::Location;
use crate::config::flags::Flags;
use crate::config::reading::{Defaults, Invocation};
use crate::config::safeguards::Safeguards;
use crate::config::urls::{self, Url};
use crate::limits::JOIN_TIMEOUT;
use crate::member::join::admit::{self, Admission, ByRole, Certificates, Request};
use crate::member::join::token::Token;
use crate::member::peer_client::exchange;
use crate::peer::{Timeouts, Transport};
use crate::storage::disk::RealDisk;
use crate::storage::recovery::{self, folder::refuse_foreign};
use crate::tls::issue::files;
use crate::tls::{self, Sides};
use anyhow::{Context, Result, bail, ensure};
use mechi_core::disk::own_files::{self, Folder};
use rcgen::{CertificateParams, KeyPair};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use tokio::net::TcpStream;

const HELP: &str = "\
Adds this machine to a running cluster, and starts its member. The member gets its vote once it has caught up.

Usage: mechi join URL --token TOKEN [flags of the member]

  URL      a peer URL of a member; with TLS, of one that was started with --ca-key-file
  --token  from `mechictl member token`; or set MECHI_JOIN_TOKEN

The member's name is this machine's, and it listens on ports 2379 and 2380 of the address from which it reaches URL. Its keys and
certificates are in join/ of the data directory. The usual flags change all of that (mechi --help). With --peer-cert-file the
member uses its own certificates, and can join through any member.

The member inherits the rules and limits of the member at URL. If that one has revocation lists, keys for tokens, or backups, the
join is refused unless this command has the same flags.

Start the member later with the same command, or as any other member with its --data-dir; the token is no longer needed then.

Example:
  mechi join https://10.0.0.1:2380 --token mechi1.… --data-dir=/var/lib/mechi
";

const TOKEN_VARIABLE: &str = "MECHI_JOIN_TOKEN";

/// The folder in the data directory that holds the result of joining.
const FOLDER: &str = "join";

/// The file in [`FOLDER`] with the member's flags.
const FLAGS_FILE: &str = "flags.json";

/// The file in [`FOLDER`] with the hash of the token that was used.
const TOKEN_FILE: &str = "token.sha256";

/// The other files in [`FOLDER`], each with the flag that names it.
const TLS_FILES: [(&str, &str); 6] = [
    ("peer.key", "peer-key-file"),
    ("peer.crt", "peer-cert-file"),
    ("members-ca.crt", "peer-trusted-ca-file"),
    ("server.key", "key-file"),
    ("server.crt", "cert-file"),
    ("clients-ca.crt", "trusted-ca-file"),
];

/// The names and contents of the files for [`FOLDER`].
type Files = Vec<(&'static str, String)>;

/// Joins, unless the data directory holds the result of an earlier join; returns how the member starts. `args` are
/// those after `join`.
pub fn run(args: &[String], env: &[(String, String)]) -> Result<Action> {
    if action::asks_for_help(args) {
        return Ok(Action::Print(HELP.into()));
    }

    let line = CommandLine::parse(args, env)?;
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let flags = match action::read(&line.member_args, env, &Defaults::from([("name".into(), host)])) {
        Invocation::Member(reading) if reading.findings.malformed.is_empty() => reading.flags,
        _ => return Ok(action::action(&line.member_args, env)),
    };

    // The data directory is checked before the token is used up.
    let data_dir = flags.data_dir();
    refuse_foreign(&RealDisk::new(&data_dir))?;
    remove_abandoned_attempt(&line, &data_dir)?;

    let folder = data_dir.join(FOLDER);
    if !exists(&folder)? {
        let shown = data_dir.display();
        ensure!(
            recovery::is_blank(&data_dir)?,
            "data directory {shown} belongs to a member: a new one needs an empty one"
        );
        files::make_folder(&data_dir)?;

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let joined = runtime.block_on(async { tokio::time::timeout(JOIN_TIMEOUT, line.join(&flags, &folder)).await });
        joined.with_context(|| format!("{} did not respond within {JOIN_TIMEOUT:?}", line.url))??;
    }

    Ok(action::action_with(&line.member_args, env, &stored_flags(&folder)?))
}

/// Removes the result of an earlier attempt whose member never started, if the administrator has made a new token.
fn remove_abandoned_attempt(line: &CommandLine<'_>, data_dir: &Path) -> Result<()> {
    let folder = data_dir.join(FOLDER);
    let Ok(used_hash) = std::fs::read_to_string(folder.join(TOKEN_FILE)) else { return Ok(()) };

    let has_new_token = line.token.is_some() && used_hash != line.token_hash();
    if has_new_token && recovery::is_blank(data_dir)? {
        own_files::remove(&RealDisk::new(data_dir), Folder::Data, "", FOLDER);
        ensure!(!exists(&folder)?, "{} still has files: move them away, and join again", folder.display());
    }
    Ok(())
}

struct CommandLine<'a> {
    url: Url,
    token: Option<String>,
    /// The flags of the member.
    member_args: Vec<String>,
    env: &'a [(String, String)],
}

impl<'a> CommandLine<'a> {
    fn parse(args: &[String], env: &'a [(String, String)]) -> Result<Self> {
        let mut token = env.iter().find(|(name, _)| name == TOKEN_VARIABLE).map(|(_, token)| token.clone());
        let mut member_args = Vec::new();
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            match arg.strip_prefix("--token=") {
                Some(value) => token = Some(value.to_owned()),
                None if arg == "--token" => token = args.next().cloned(),
                None => member_args.push(arg.clone()),
            }
        }

        ensure!(
            member_args.first().is_some_and(|first| !first.starts_with('-') && first.contains("://")),
            "the first argument must be a member's peer URL, such as https://10.0.0.1:2380 (see mechi join --help)"
        );
        let url = Url::parse(&member_args.remove(0)).map_err(anyhow::Error::msg)?;
        Ok(Self { url, token, member_args, env })
    }

    fn token_hash(&self) -> String {
        let token = self.token.as_deref().unwrap_or_default().trim();
        data_encoding::HEXLOWER.encode(&hash(token.as_bytes()))
    }

    /// Asks the cluster to add this machine, and writes the result to `folder`.
    async fn join(&self, flags: &Flags, folder: &Path) -> Result<()> {
        let url = &self.url;
        let token = self.token.as_ref().context("--token is missing: `mechictl member token` creates one")?;
        let token = Token::parse(token)?;
        ensure!(url.is_secure() || token.authorities.is_empty(), "the token's cluster uses TLS, and {url} does not");

        // The local address of this connection becomes the member's default address.
        let socket = mechi_net::Connector::new(JOIN_TIMEOUT)
            .connect(url.host(), url.port())
            .await
            .with_context(|| format!("connect to {url}"))?;
        let mut defaults = addresses(flags, url, socket.local_addr()?.ip());
        defaults.insert("name".into(), flags.get("name").into());

        let own_safeguards = local_safeguards(flags)?;
        defaults.extend(own_safeguards.clone());

        let mut request = Request {
            secret: token.secret.clone(),
            name: flags.get("name").into(),
            peer_urls: advertised(&defaults, "initial-advertise-peer-urls")?,
            client_urls: advertised(&defaults, "advertise-client-urls")?,
            signing_requests: None,
            safeguards: own_safeguards.into_keys().collect(),
        };
        let mut new_files = Files::new();
        let needs_certificates = url.is_secure() && flags.get("peer-cert-file").is_empty();
        let Admission { initial_cluster, certificates, safeguards } = if needs_certificates {
            let peer = new_key("peer.key", &mut new_files)?;
            let server = new_key("server.key", &mut new_files)?;
            request.signing_requests = Some(ByRole { peer, server });
            self.ask_without_certificate(&request, socket, &token).await?
        } else {
            self.ask_as_member(&request, &defaults).await?
        };

        defaults.extend(safeguards);
        defaults.insert("initial-cluster".into(), initial_cluster);
        defaults.insert("initial-cluster-state".into(), "existing".into());
        if let Some(Certificates { own, members_ca, clients_ca }) = certificates {
            new_files.extend([("peer.crt", own.peer), ("server.crt", own.server), ("members-ca.crt", members_ca)]);
            if !clients_ca.is_empty() {
                new_files.push(("clients-ca.crt", clients_ca));
            }
        }

        new_files.push((TOKEN_FILE, self.token_hash()));
        new_files.push((FLAGS_FILE, serde_json::to_string_pretty(&defaults)?));
        files::create_folder(folder, &new_files)
    }

    /// Sends the request over TLS on `socket`, and trusts the CAs that the token names.
    async fn ask_without_certificate(&self, request: &Request, socket: TcpStream, token: &Token) -> Result<Admission> {
        let url = &self.url;
        let stream = tls::join::connect(url.host(), socket, &token.authorities).await.with_context(|| {
            format!("{url} must be a peer URL of a member of the token's cluster that was started with --ca-key-file")
        })?;

        let (status, body) = exchange(stream, admit::PATH, &serde_json::to_string(request)?).await?;
        self.parse_admission(status, &body)
    }

    /// Sends the request on a connection like those that the member will open to its peers.
    async fn ask_as_member(&self, request: &Request, defaults: &Defaults) -> Result<Admission> {
        let (tls, source) = self.own_transport(defaults)?;
        let timeouts = Timeouts { connect: JOIN_TIMEOUT, silence: JOIN_TIMEOUT };
        let stream = Transport { tls: tls.peers.as_deref(), source, timeouts }.dial(&self.url, b"http/1.1").await?;

        let (status, body) = exchange(stream, admit::PATH, &serde_json::to_string(request)?).await?;
        self.parse_admission(status, &body)
    }

    /// Reads the cluster's response.
    fn parse_admission(&self, status: u16, body: &[u8]) -> Result<Admission> {
        let url = &self.url;
        match status {
            200 => serde_json::from_slice(body).with_context(|| format!("read the response of {url}")),
            404 => {
                bail!("{url} is not a peer URL of a member that machines can join through, or it runs 0.4.0 or older")
            }
            _ => bail!("{url} refuses: {}", String::from_utf8_lossy(body).trim()),
        }
    }

    /// Loads the TLS settings and the source address from the member's own flags. Used if the cluster need not issue a
    /// certificate.
    fn own_transport(&self, defaults: &Defaults) -> Result<(Sides, Option<IpAddr>)> {
        match action::action_with(&self.member_args, self.env, defaults) {
            Action::Run(config, _) => Ok((Sides::load(&config)?, config.peer_source)),
            Action::Refuse(findings) => bail!("{}", findings.refused.join("; ")),
            Action::Print(text) | Action::Usage(text) => bail!("{text}"),
        }
    }
}

/// The flags that name this machine's own files and places, as later starts need them: with absolute paths.
///
/// # Errors
///
/// A path does not exist. The token would be used up for a member that cannot start, or makes no backups.
fn local_safeguards(flags: &Flags) -> Result<Defaults> {
    let mut safeguards = Safeguards::of(flags).local;
    for (flag, value) in &mut safeguards {
        let path = match (flag.as_str(), value.parse()) {
            ("backup-to", Ok(Location::Directory(path))) => path,
            (flag, _) if flag.ends_with("-file") => value.as_str().into(),
            _ => continue,
        };
        let absolute = path.metadata().and_then(|_| std::path::absolute(&path));
        *value = absolute.with_context(|| format!("--{flag}: {}", path.display()))?.display().to_string();
    }
    Ok(safeguards)
}

/// Makes a key, adds it to `new_files` under `name`, and returns its signing request.
fn new_key(name: &'static str, new_files: &mut Files) -> Result<String> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    new_files.push((name, key.serialize_pem()));
    Ok(CertificateParams::default().serialize_request(&key)?.pem()?)
}

/// The member's four lists of URLs. By default it listens on its `own` address, and advertises where it listens.
fn addresses(flags: &Flags, cluster: &Url, own: IpAddr) -> Defaults {
    let scheme = if cluster.is_secure() { "https" } else { "http" };
    let given = |name| flags.is_set(name).then(|| flags.get(name).to_owned());

    let mut lists = Defaults::new();
    for (listen, advertise, port) in [
        ("listen-client-urls", "advertise-client-urls", 2379),
        ("listen-peer-urls", "initial-advertise-peer-urls", 2380),
    ] {
        let listened = given(listen).unwrap_or_else(|| format!("{scheme}://{}", SocketAddr::new(own, port)));
        lists.insert(advertise.into(), given(advertise).unwrap_or_else(|| listened.clone()));
        lists.insert(listen.into(), listened);
    }
    lists
}

/// The URLs of `flag`, which other machines must be able to connect to.
fn advertised(lists: &Defaults, flag: &str) -> Result<Vec<String>> {
    let urls = urls::parse_list(&lists[flag]).map_err(anyhow::Error::msg)?;
    let is_wildcard = |url: &&Url| matches!(url.bind_ip(), Ok(Some(ip)) if ip.is_unspecified());
    if let Some(url) = urls.iter().find(is_wildcard) {
        bail!("other machines cannot connect to {url}: name this machine's address in --{flag}");
    }
    Ok(urls.iter().map(Url::to_string).collect())
}

/// What the flags of a member ask for. If `mechi join` has stored flags in its data directory, they are the defaults.
pub(super) fn member_action(args: &[String], env: &[(String, String)]) -> Result<Action> {
    Ok(action::action_with(args, env, &stored_defaults(args, env)?))
}

/// The flags that `mechi join` has stored in the data directory that these flags name; none if it has not joined.
pub(super) fn stored_defaults(args: &[String], env: &[(String, String)]) -> Result<Defaults> {
    let Invocation::Member(reading) = action::read(args, env, &Defaults::new()) else { return Ok(Defaults::new()) };

    // Treat an unreadable data directory as not joined. The member reports the error when it starts.
    let folder = reading.flags.data_dir().join(FOLDER);
    if folder.is_dir() { stored_flags(&folder) } else { Ok(Defaults::new()) }
}

fn exists(folder: &Path) -> Result<bool> {
    folder.try_exists().with_context(|| format!("stat {}", folder.display()))
}

/// The flags of a member that has joined. Paths are not stored, so that the data directory can move.
fn stored_flags(folder: &Path) -> Result<Defaults> {
    let path = folder.join(FLAGS_FILE);
    let read = || anyhow::Ok(serde_json::from_slice(&std::fs::read(&path)?)?);
    let mut flags: Defaults = read().with_context(|| format!("read {}", path.display()))?;

    for (file, flag) in TLS_FILES {
        let path = folder.join(file);
        if path.exists() {
            flags.insert(flag.to_owned(), path.display().to_string());
        }
    }
    Ok(flags)
}
