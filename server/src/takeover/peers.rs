//! An HTTP client for the other members' peer URLs. It fetches their *standings* (summaries of their logs and progress)
//! and their *states* (converted snapshots).
//!
//! Members send each other no messages. Each one publishes its standing (see [`super::routes`]) and polls the others,
//! so a lost or late response only delays a step. Polling is fast while writes may be paused, and slow otherwise.

use super::decide::{Log, Stage, Standing};
use super::directory::state_file;
use super::limits::{FAST_POLL_TIME, FILE_BYTES_MAX, FILE_TIME_MAX, OWN_URL_TIME_MAX, POLL_INTERVAL, STEP_INTERVAL};
use crate::config::Config;
use crate::config::urls::Url;
use crate::limits::PEER_HTTP_BODY_BYTES_MAX;
use crate::member::peer_probe::{self, Found};
use crate::member::{peer_client, peer_info};
use crate::peer::Transport;
use crate::tls::Tls;
use anyhow::{Context, Result, anyhow, bail, ensure};
use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::Full;
use mechi_core::snapshot::manifest::Manifest;
use mechi_net::http::{self, Connection};
use mechi_proto::etcdserverpb as pb;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The path of a member's [`Answer`]; below it are the files of its states.
pub(super) const PATH: &str = "/mechi/takeover";

/// The `Host` header that members send. A web page cannot make a browser send this value to the peer port, so requiring
/// it keeps browsers out.
pub(super) const HOST: &str = "peer";

/// The path at which a waiting member tells the id of its process.
pub(super) const PROCESS_PATH: &str = "/mechi/takeover-process";

/// What a member answers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Answer {
    pub(super) standing: Standing,
    /// The members that have run as Mechi. `None` until the responding member has finished its takeover and opened its
    /// data.
    pub(super) started: Option<Vec<u64>>,
}

/// Why a peer URL has given no [`Answer`].
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub(super) enum NoAnswer {
    #[error("it reads etcd's files")]
    StillReading,
    #[error("an etcd runs there")]
    EtcdRuns,
    #[error("a mechi runs there that has not taken over from etcd")]
    UnrelatedMechi,
    #[error("it knows of no takeover")]
    UnknownProgram,
    #[error("{0}")]
    Failed(String),
}

/// A peer URL, with the member that is expected there.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Peer {
    pub(super) member: u64,
    pub(super) url: Url,
}

/// The newest answer from each peer URL, or why there is none.
pub(super) type Heard = BTreeMap<Peer, Result<Answer, NoAnswer>>;

/// The standing that this member tells its peers; `None` while it reads etcd's files.
pub(super) type Published = Arc<Mutex<Option<Standing>>>;

/// What a member remembers between two polls of a peer URL.
#[derive(Default)]
struct PollState {
    /// What runs at a URL that keeps responding with 404.
    known_program: Option<NoAnswer>,
    /// The connection of the last poll, if a Mechi has responded. A TLS handshake for each poll would take a third of
    /// the CPU during the switch.
    connection: Option<Connection>,
}

/// Sends requests to peer URLs.
#[derive(Clone)]
pub(super) struct Asker {
    pub(super) config: Arc<Config>,
    pub(super) tls: Option<Arc<Tls>>,
}

impl Asker {
    /// Keeps `heard` up to date for the other members of `log`. It never returns, unless there is no other member.
    pub(super) async fn listen(self, log: Log, published: Published, heard: Arc<Mutex<Heard>>) {
        let peers = self.peers(&log);
        if let Some(tls) = &self.tls {
            tls.set_members(peers.iter().map(|peer| &peer.url));
        }

        let mut polls = Vec::new();
        for peer in peers {
            polls.push(self.poll(peer, &published, &heard));
        }
        join_all(polls).await;
    }

    /// The URLs of the other members: those that `log` lists, and those that `--initial-cluster` has for their names.
    fn peers(&self, log: &Log) -> BTreeSet<Peer> {
        let initial_cluster = self.config.initial_cluster.clone().unwrap_or_default();

        let mut peers = BTreeSet::new();
        for seat in log.members.iter().filter(|seat| seat.id != log.member) {
            let listed = seat.peer_urls.iter().filter_map(|url| Url::parse(url).ok());
            let from_flag = initial_cluster.get(&seat.name).into_iter().flatten().cloned();
            for url in listed.chain(from_flag) {
                peers.insert(Peer { member: seat.id, url });
            }
        }
        peers
    }

    /// Asks one peer again and again, and puts each answer into `heard`.
    async fn poll(&self, peer: Peer, published: &Published, heard: &Mutex<Heard>) {
        let mut state = PollState::default();
        let mut polls_fast_until = Instant::now();
        loop {
            let answer = self.ask(&peer.url, &mut state).await;

            // Poll quickly while either side is switching, or while the peer is about to publish its standing.
            let is_urgent = match &answer {
                Ok(answer) => is_switching(&answer.standing) || published.lock().as_ref().is_some_and(is_switching),
                Err(why) => *why == NoAnswer::StillReading,
            };
            if is_urgent {
                polls_fast_until = Instant::now() + FAST_POLL_TIME;
            }
            heard.lock().insert(peer.clone(), answer);

            let interval = if Instant::now() < polls_fast_until { STEP_INTERVAL } else { POLL_INTERVAL };
            sleep(interval).await;
        }
    }

    /// Refuses the takeover if this member's registered peer URL does not lead to this process. The data directory may
    /// then be a copy, which must not contact the members of the original cluster.
    pub(super) async fn refuse_copy(&self, log: &Log) -> Result<()> {
        const ADVICE: &str = "If this is a copy, it must not reach its original: rehearse with a cluster that is \
            restored from a snapshot. If the member has moved, start etcd here, and run `etcdctl member update` first";

        if log.members.len() <= 1 {
            return Ok(());
        }

        let own_seats = log.members.iter().filter(|seat| seat.id == log.member);
        let urls: Vec<_> = own_seats.flat_map(|seat| &seat.peer_urls).filter_map(|url| Url::parse(url).ok()).collect();
        let is_advertised = urls.iter().any(|url| self.config.advertise_peer_urls.contains(url));
        let ask = async |url| {
            let time_limit =
                if is_advertised { OWN_URL_TIME_MAX } else { self.transport().timeouts.first_response(url) };
            timeout(time_limit, self.get(url, PROCESS_PATH, PEER_HTTP_BODY_BYTES_MAX, time_limit)).await.ok()?.ok()
        };

        let mut is_reached = false;
        for (url, response) in urls.iter().zip(join_all(urls.iter().map(ask)).await) {
            match response {
                Some((200, process)) if process == peer_info::PROCESS.to_string() => is_reached = true,
                Some((200 | 404, _)) => bail!("another process runs at {url}, the peer URL of this member. {ADVICE}"),
                _ => {}
            }
        }

        // A machine may be unable to reach its own public address, so an advertised URL need not respond.
        if !is_reached && let Some(url) = urls.first() {
            ensure!(is_advertised, "this member's peer URL is {url}, which does not lead here. {ADVICE}");
            tracing::warn!(
                %url,
                "this member does not reach itself at its peer URL: check --listen-peer-urls before you replace the \
                 next member"
            );
        }
        Ok(())
    }

    /// Asks for a standing once.
    async fn ask(&self, url: &Url, state: &mut PollState) -> Result<Answer, NoAnswer> {
        let earlier_program = state.known_program.take();
        let response = self.get_standing(url, &mut state.connection).await;
        let (status, body) = response.map_err(|why| NoAnswer::Failed(format!("{why:#}")))?;

        match status {
            200 => serde_json::from_slice(&body)
                .map_err(|why| NoAnswer::Failed(format!("its response cannot be read: {why}"))),
            503 => Err(NoAnswer::StillReading),
            404 => {
                state.known_program =
                    if earlier_program.is_some() { earlier_program } else { self.identify(url).await };
                Err(state.known_program.clone().unwrap_or(NoAnswer::UnknownProgram))
            }
            _ => Err(NoAnswer::Failed(peer_client::unexpected(status, &body))),
        }
    }

    /// Requests [`PATH`] on the `kept` connection or, if that fails, on a new one.
    async fn get_standing(&self, url: &Url, kept: &mut Option<Connection>) -> Result<(u16, Bytes)> {
        let time_limit = self.transport().timeouts.first_response(url);
        if let Some(connection) = kept
            && let Ok(response) = within(time_limit, get_again(connection)).await
        {
            return Ok(response);
        }
        *kept = None;

        let (connection, (status, body)) = self.open(url, PATH, PEER_HTTP_BODY_BYTES_MAX, time_limit).await?;

        // An etcd is about to be replaced, perhaps at another address. A poll on its connection could then hang.
        if matches!(status, 200 | 503) {
            *kept = Some(connection);
        }
        Ok((status, body))
    }

    /// Finds out which program runs at a URL that does not serve [`PATH`]; `None` if the probe fails.
    async fn identify(&self, url: &Url) -> Option<NoAnswer> {
        let member = pb::Member::default();
        let mut probes = peer_probe::survey([(&member, vec![url.clone()])], &self.config, self.tls.as_deref()).await;
        match probes.pop()?.found {
            Found::Etcd => Some(NoAnswer::EtcdRuns),
            Found::Failed(_) => None,
            _ => Some(NoAnswer::UnrelatedMechi),
        }
    }

    /// Fetches the manifest of a state from the member at `url`.
    pub(super) async fn manifest(&self, url: &Url, state: u64) -> Result<Manifest> {
        let name = state_file(state);
        Ok(Manifest::decode(&self.file(url, &name).await?, &name)?)
    }

    /// Fetches a file of a state from the member at `url`.
    pub(super) async fn file(&self, url: &Url, name: &str) -> Result<Bytes> {
        let (code, body) = self.get(url, &format!("{PATH}/{name}"), FILE_BYTES_MAX, FILE_TIME_MAX).await?;
        ensure!(code == 200, "it responds with status {code} for {name}");
        Ok(body)
    }

    /// Sends a GET on a new connection, and returns the status and the body of the response.
    async fn get(&self, url: &Url, path: &str, bytes_max: usize, time_limit: Duration) -> Result<(u16, Bytes)> {
        Ok(self.open(url, path, bytes_max, time_limit).await?.1)
    }

    /// Like [`Asker::get`], and also returns the connection.
    async fn open(
        &self,
        url: &Url,
        path: &str,
        bytes_max: usize,
        time_limit: Duration,
    ) -> Result<(Connection, (u16, Bytes))> {
        let stream = self.transport().dial(url, b"http/1.1").await.map_err(|error| match error.kind() {
            ErrorKind::ConnectionRefused => anyhow!("connection refused"),
            _ => error.into(),
        })?;
        let exchange = async {
            let (connection, response) = http::open(stream, http::request(HOST, path).body(Full::default())?).await?;
            Ok((connection, http::read(response, bytes_max).await?))
        };
        within(time_limit, exchange).await
    }

    pub(super) fn transport(&self) -> Transport<'_> {
        Transport::brief(&self.config, self.tls.as_deref())
    }
}

/// Requests [`PATH`] on a connection that has served an earlier request.
async fn get_again(connection: &mut Connection) -> Result<(u16, Bytes), http::Error> {
    connection.ready().await?;
    let response = connection.send_request(http::request(HOST, PATH).body(Full::default())?).await?;
    http::read(response, PEER_HTTP_BODY_BYTES_MAX).await
}

async fn within<T>(time_limit: Duration, exchange: impl Future<Output = Result<T, http::Error>>) -> Result<T> {
    let response = timeout(time_limit, exchange).await.ok();
    response.with_context(|| format!("no response within {time_limit:?}"))?.map_err(anyhow::Error::from_boxed)
}

/// Whether a member is in the middle of the switch, while writes may be paused.
fn is_switching(standing: &Standing) -> bool {
    standing.stage >= Stage::Converted && standing.decided.is_none()
}
