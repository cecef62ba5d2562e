//! `mechi join`: asks a cluster to add this machine, keeps the answer in the data directory, and starts the member.

use super::action;
use super::action::Action;
use crate::auth::tokens::hash;
use crate::config::flags::Flags;
use crate::config::reading::{Defaults, Invocation};
use crate::config::urls::{self, Url};
use crate::limits::JOIN_TIMEOUT;
use crate::member::ask::exchange;
use crate::member::join::admit::{self, Admission, ByRole, Certificates, Request};
use crate::member::join::token::Token;
use crate::peer::{Timeouts, Transport};
use crate::storage::disk::RealDisk;
use crate::storage::recovery::{self, folder::refuse_foreign};
use crate::tls::issue::files;
use crate::tls::{self, Sides};
use anyhow::{Context, Result, bail, ensure};
use mechi_core::disk::own::{self, Folder};
use rcgen::{CertificateParams, KeyPair};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

const HELP: &str = "\
Adds this machine to a running cluster, and starts its member. The member gets its vote once it has caught up.

Usage: mechi join URL --token TOKEN [flags of the member]

  URL      a peer URL of a member; with TLS, of one that was started with --ca-key-file
  --token  from `mechictl member token`; or set MECHI_JOIN_TOKEN

The member's name is this machine's, and it listens on ports 2379 and 2380 of the address from which it reaches URL. Its keys and
certificates are in join/ of the data directory. The usual flags change all of that (mechi --help). With --peer-cert-file the
member uses its own certificates, and can join through any member.

Start the member later with the same command, or as any other member with its --data-dir; the token is no longer needed then.

Example:
  mechi join https://10.0.0.1:2380 --token mechi1.… --data-dir=/var/lib/mechi
";

const TOKEN_VARIABLE: &str = "MECHI_JOIN_TOKEN";

/// The folder in the data directory that holds the result of joining.
const FOLDER: &str = "join";

/// The file in it with the member's flags.
const FLAGS_FILE: &str = "flags.json";

/// The file in it with the hash of the token that was used.
const TOKEN_FILE: &str = "token.sha256";

/// The other files in it, each with the flag that names it.
const TLS_FILES: [(&str, &str); 6] = [
    ("peer.key", "peer-key-file"),
    ("peer.crt", "peer-cert-file"),
    ("members-ca.crt", "peer-trusted-ca-file"),
    ("server.key", "key-file"),
    ("server.crt", "cert-file"),
    ("clients-ca.crt", "trusted-ca-file"),
];

/// Joins, unless the data directory has done so before; returns how the member starts. `args` are those after `join`.
pub fn run(args: &[String], env: &[(String, String)]) -> Result<Action> {
    if args.iter().any(|arg| arg == "--help" || arg == "-h") {
        return Ok(Action::Print(HELP.into()));
    }
    let line = CommandLine::parse(args, env)?;
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let flags = match action::read(&line.member, env, &[("name".into(), host)].into()) {
        Invocation::Member(reading) if reading.findings.malformed.is_empty() => reading.flags,
        _ => return Ok(action::action(&line.member, env)),
    };
    let data_dir = flags.data_dir();
    // Before the token is used.
    refuse_foreign(&RealDisk::new(&data_dir))?;
    let folder = data_dir.join(FOLDER);
    let used = std::fs::read_to_string(folder.join(TOKEN_FILE));
    if used.is_ok_and(|used| line.token.is_some() && used != line.token_hash()) && recovery::is_blank(&data_dir)? {
        // An earlier attempt never started, and the administrator has made a new token.
        own::remove(&RealDisk::new(&data_dir), Folder::Data, "", FOLDER);
        ensure!(!exists(&folder)?, "{} still has files: move them away, and join again", folder.display());
    }
    if !exists(&folder)? {
        let shown = data_dir.display();
        ensure!(
            recovery::is_blank(&data_dir)?,
            "data directory {shown} belongs to a member: a new one needs an empty one"
        );
        // Before the token is used.
        files::make_folder(&data_dir)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let joined = runtime.block_on(async { tokio::time::timeout(JOIN_TIMEOUT, line.join(&flags, &folder)).await });
        joined.with_context(|| format!("{} did not respond within {JOIN_TIMEOUT:?}", line.url))??;
    }
    Ok(action::action_with(&line.member, env, &stored_flags(&folder)?))
}

struct CommandLine<'a> {
    url: Url,
    token: Option<String>,
    /// The flags of the member.
    member: Vec<String>,
    env: &'a [(String, String)],
}

impl<'a> CommandLine<'a> {
    fn parse(args: &[String], env: &'a [(String, String)]) -> Result<Self> {
        let mut token = env.iter().find(|(name, _)| name == TOKEN_VARIABLE).map(|(_, token)| token.clone());
        let (mut args, mut member) = (args.iter(), Vec::new());
        while let Some(arg) = args.next() {
            match arg.strip_prefix("--token=") {
                Some(value) => token = Some(value.to_owned()),
                None if arg == "--token" => token = args.next().cloned(),
                None => member.push(arg.clone()),
            }
        }
        ensure!(
            member.first().is_some_and(|first| !first.starts_with('-') && first.contains("://")),
            "the first argument must be a member's peer URL, such as https://10.0.0.1:2380 (see mechi join --help)"
        );
        Ok(Self { url: Url::parse(&member.remove(0)).map_err(anyhow::Error::msg)?, token, member, env })
    }

    fn token_hash(&self) -> String {
        hash(self.token.as_deref().unwrap_or_default().trim().as_bytes()).map(|byte| format!("{byte:02x}")).concat()
    }

    /// Asks the cluster, and writes `folder`.
    async fn join(&self, flags: &Flags, folder: &Path) -> Result<()> {
        let url = &self.url;
        let token =
            Token::parse(self.token.as_ref().context("--token is missing: `mechictl member token` creates one")?)?;
        ensure!(url.is_secure() || token.authorities.is_empty(), "the token's cluster uses TLS, and {url} does not");
        let socket = mechi_net::Connector::new(JOIN_TIMEOUT)
            .connect(url.host(), url.port())
            .await
            .with_context(|| format!("connect to {url}"))?;
        let mut defaults = addresses(flags, url, socket.local_addr()?.ip());
        defaults.insert("name".into(), flags.get("name").into());
        let mut request = Request {
            secret: token.secret,
            name: flags.get("name").into(),
            peer_urls: advertised(&defaults, "initial-advertise-peer-urls")?,
            client_urls: advertised(&defaults, "advertise-client-urls")?,
            signing_requests: None,
        };
        let mut written = Vec::new();
        let (code, answer) = if url.is_secure() && flags.get("peer-cert-file").is_empty() {
            let mut new_key = |file| -> Result<String> {
                let key = KeyPair::generate()?;
                written.push((file, key.serialize_pem()));
                Ok(CertificateParams::default().serialize_request(&key)?.pem()?)
            };
            request.signing_requests = Some(ByRole { peer: new_key("peer.key")?, server: new_key("server.key")? });
            let stream = tls::join::connect(url.host(), socket, &token.authorities).await.with_context(|| {
                format!(
                    "{url} must be a peer URL of a member of the token's cluster that was started with --ca-key-file"
                )
            })?;
            exchange(stream, admit::PATH, &serde_json::to_string(&request)?).await?
        } else {
            let (tls, source) = self.own_transport(&defaults)?;
            let timeouts = Timeouts { connect: JOIN_TIMEOUT, silence: JOIN_TIMEOUT };
            let stream = Transport { tls: tls.peers.as_deref(), source, timeouts }.dial(url, b"http/1.1").await?;
            exchange(stream, admit::PATH, &serde_json::to_string(&request)?).await?
        };
        let Admission { initial_cluster, certificates } = match code {
            200 => serde_json::from_slice(&answer).with_context(|| format!("read the response of {url}"))?,
            404 => bail!("{url} is not a peer URL of a member that machines can join through"),
            _ => bail!("{url} refuses: {}", String::from_utf8_lossy(&answer).trim()),
        };
        defaults.insert("initial-cluster".into(), initial_cluster);
        defaults.insert("initial-cluster-state".into(), "existing".into());
        if let Some(Certificates { own, members_ca, clients_ca, rules }) = certificates {
            written.extend([("peer.crt", own.peer), ("server.crt", own.server), ("members-ca.crt", members_ca)]);
            written.extend((!clients_ca.is_empty()).then_some(("clients-ca.crt", clients_ca)));
            defaults.extend(rules);
        }
        written.push((TOKEN_FILE, self.token_hash()));
        written.push((FLAGS_FILE, serde_json::to_string_pretty(&defaults)?));
        files::create_folder(folder, &written)
    }

    /// The TLS and the local address of a member that needs no certificate from the cluster.
    fn own_transport(&self, defaults: &Defaults) -> Result<(Sides, Option<IpAddr>)> {
        match action::action_with(&self.member, self.env, defaults) {
            Action::Run(config, _) => Ok((Sides::load(&config)?, config.peer_source)),
            Action::Refuse(reasons, _) => bail!("{}", reasons.join("; ")),
            Action::Print(text) | Action::Usage(text) => bail!("{text}"),
        }
    }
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

fn advertised(lists: &Defaults, flag: &str) -> Result<Vec<String>> {
    let urls = urls::parse_list(&lists[flag]).map_err(anyhow::Error::msg)?;
    if let Some(url) = urls.iter().find(|url| url.bind_ip().ok().flatten().is_some_and(|ip| ip.is_unspecified())) {
        bail!("other machines cannot connect to {url}: name this machine's address in --{flag}");
    }
    Ok(urls.iter().map(Url::to_string).collect())
}

/// What the flags of a member ask for. If `mechi join` made its data directory, the flags that it stored are the defaults.
pub(super) fn member_action(args: &[String], env: &[(String, String)]) -> Result<Action> {
    let Invocation::Member(reading) = action::read(args, env, &Defaults::new()) else {
        return Ok(action::action(args, env));
    };
    let folder = reading.flags.data_dir().join(FOLDER);
    // The start reports a data directory that cannot be read.
    let defaults = if folder.is_dir() { stored_flags(&folder)? } else { Defaults::new() };
    Ok(action::action_with(args, env, &defaults))
}

fn exists(folder: &Path) -> Result<bool> {
    folder.try_exists().with_context(|| format!("stat {}", folder.display()))
}

/// The flags of a member that has joined. Paths are not stored, so that the data directory can move.
fn stored_flags(folder: &Path) -> Result<Defaults> {
    let path = folder.join(FLAGS_FILE);
    let read = || anyhow::Ok(serde_json::from_slice(&std::fs::read(&path)?)?);
    let mut flags: Defaults = read().with_context(|| format!("read {}", path.display()))?;
    let paths = TLS_FILES.iter().map(|(file, flag)| (folder.join(file), flag)).filter(|(path, _)| path.exists());
    flags.extend(paths.map(|(path, flag)| ((*flag).to_owned(), path.display().to_string())));
    Ok(flags)
}
