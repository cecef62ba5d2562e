//! Asks the other members for their standings and states over HTTP on their peer URLs, and answers them.

use super::converter::Converter;
use super::decide::{Log, Stage, Standing};
use super::directory::{Directory, STATES, retained_file, state_file};
use super::limits::{
    ASK_INTERVAL, FETCHES_MAX, FILE_BYTES_MAX, FILE_TIME_MAX, HURRY_TIME, OWN_URL_TIME_MAX, STEP_INTERVAL,
};
use super::prepared::{self, Wanted};
use crate::api::current::CurrentMember;
use crate::backup::stopped::state_id;
use crate::config::Config;
use crate::config::urls::Url;
use crate::limits::KNOWN_ANSWER_BYTES_MAX;
use crate::member::cluster;
use crate::member::survey::{self, Found, IS_ETCDS};
use crate::peer::Transport;
use crate::storage::recovery::identity::Identity;
use crate::tls::Tls;
use anyhow::{Context, Result, anyhow, bail, ensure};
use axum::Router;
use axum::extract::Path;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, StatusCode, header};
use mechi_core::disk::{self, join};
use mechi_core::snapshot::chunk::{self, Chunk};
use mechi_core::snapshot::manifest::Manifest;
use mechi_proto::etcdserverpb as pb;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::{block_in_place, spawn_blocking};
use tokio::time::{Instant, sleep, timeout};

/// The path of a member's [`Answer`]; below it are the files of its states.
const PATH: &str = "/mechi/takeover";

/// The host in the requests of members. A web page cannot make a browser send it to this port.
const HOST: &str = "peer";

/// Why a member has no standing yet.
const READS: &str = "it reads etcd's files";

/// Why a member has none at all.
pub(super) const ETCD_RUNS: &str = "an etcd runs there";

/// The path at which a waiting member tells its process.
const PROCESS_PATH: &str = "/mechi/takeover-process";

/// What a member answers.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Answer {
    pub(super) standing: Standing,
    /// The members that have run as Mechi; known only to one that has opened its own files.
    pub(super) started: Option<Vec<u64>>,
}

/// The newest answer from each peer URL, or why there is none; with the member that is expected there.
pub(super) type Heard = BTreeMap<(u64, Url), Result<Answer, String>>;

/// The routes of the peer URLs during a takeover. etcd's requests get 404: it takes 403 for its removal.
pub(super) fn router(directory: &Directory, own: Arc<Mutex<Option<Standing>>>) -> Router {
    let folder = directory.path(STATES);
    let file = move |Path(name): Path<String>, headers: HeaderMap| async move {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
        if !is_plain || headers.get(header::HOST).is_none_or(|host| host != HOST) {
            return Err(StatusCode::NOT_FOUND);
        }
        let read = spawn_blocking(move || std::fs::read(folder.join(name))).await;
        read.ok().and_then(Result::ok).ok_or(StatusCode::NOT_FOUND)
    };
    let standing = move || async move {
        let standing = own.lock().clone();
        standing.map(|standing| json(&Answer { standing, started: None })).ok_or(StatusCode::SERVICE_UNAVAILABLE)
    };
    Router::new()
        .route(PATH, get(standing))
        .route(PROCESS_PATH, get(|| async { cluster::PROCESS.to_string() }))
        .route(&format!("{PATH}/{{name}}"), get(file))
        .route(cluster::PATH, get(|| async { StatusCode::from_u16(IS_ETCDS).expect("it has three digits") }))
}

/// The peer route of a member that has taken over from etcd, where late members learn the decision.
pub fn announce(config: &Config, current: &CurrentMember) -> Router {
    let directory = Directory::new(config);
    let standing = directory.record().ok().flatten().and_then(|record| record.standing);
    let owner = Identity::load(&directory.disk).ok().flatten().map(|owner| (owner.cluster_id, owner.member_id));
    let Some(standing) = standing.filter(|it| owner == Some((it.cluster, it.log.member))) else { return Router::new() };
    let info = current.for_http().cluster;
    current.set_not_new();
    let decision = move || async move {
        let info = info().ok();
        if info.as_ref().is_some_and(|info| info.cluster_id != standing.cluster) {
            return Err(StatusCode::NOT_FOUND);
        }
        let started = info.map(|info| info.members.iter().filter(|it| it.boot > 0).map(|it| it.id).collect());
        Ok(json(&Answer { standing, started }))
    };
    Router::new().route(PATH, get(decision))
}

fn json(answer: &Answer) -> Response {
    let text = serde_json::to_string(answer).expect("it has no map");
    ([(header::CONTENT_TYPE, "application/json")], text).into_response()
}

/// The client side.
#[derive(Clone)]
pub(super) struct Asker {
    pub(super) config: Arc<Config>,
    pub(super) tls: Option<Arc<Tls>>,
}

impl Asker {
    /// Keeps `heard` up to date for the other members of `log`; never ends if there is one.
    pub(super) async fn listen(self, log: Log, own: Arc<Mutex<Option<Standing>>>, heard: Arc<Mutex<Heard>>) {
        let named = self.config.initial_cluster.clone().unwrap_or_default();
        let mut places = Vec::new();
        for seat in log.members.iter().filter(|seat| seat.id != log.member) {
            let listed = seat.peer_urls.iter().filter_map(|url| Url::parse(url).ok());
            places.extend(listed.chain(named.get(&seat.name).into_iter().flatten().cloned()).map(|url| (seat.id, url)));
        }
        places.sort();
        places.dedup();
        if let Some(tls) = &self.tls {
            tls.set_members(places.iter().map(|(_, url)| url));
        }
        let follow = |place: (u64, Url)| {
            let (asker, own, heard) = (&self, &own, &heard);
            async move {
                let (mut stranger, mut hurry_ends) = (None, Instant::now());
                loop {
                    let answer = asker.ask(&place.1, &mut stranger).await;
                    let has_begun = |it: &Standing| it.stage >= Stage::Converted && it.decided.is_none();
                    let is_urgent = match &answer {
                        Ok(it) => has_begun(&it.standing) || own.lock().as_ref().is_some_and(has_begun),
                        Err(why) => why == READS,
                    };
                    if is_urgent {
                        hurry_ends = Instant::now() + HURRY_TIME;
                    }
                    heard.lock().insert(place.clone(), answer);
                    sleep(if Instant::now() < hurry_ends { STEP_INTERVAL } else { ASK_INTERVAL }).await;
                }
            }
        };
        join_all(places.into_iter().map(follow)).await;
    }

    /// Refuses a directory whose member the others look for elsewhere. It may be a copy, which would call the members
    /// of its original.
    pub(super) async fn refuse_copy(&self, log: &Log) -> Result<()> {
        const ADVICE: &str = "If this is a copy, it must not reach its original: rehearse with a cluster that is \
            restored from a snapshot. If the member has moved, start etcd here, and run `etcdctl member update` first";
        let own = log.members.iter().filter(|seat| seat.id == log.member && log.members.len() > 1);
        let urls: Vec<_> = own.flat_map(|seat| &seat.peer_urls).filter_map(|url| Url::parse(url).ok()).collect();
        let is_advertised = urls.iter().any(|url| self.config.advertise_peer_urls.contains(url));
        let ask = async |url| {
            let patience = if is_advertised { OWN_URL_TIME_MAX } else { self.transport().timeouts.first_response(url) };
            timeout(patience, self.get(url, PROCESS_PATH, KNOWN_ANSWER_BYTES_MAX, patience)).await.ok()?.ok()
        };
        // A machine may be unable to reach its own public address.
        let mut is_here = is_advertised;
        for (url, response) in urls.iter().zip(join_all(urls.iter().map(ask)).await) {
            match response {
                Some((200, process)) if process == cluster::PROCESS.to_string() => is_here = true,
                Some((200 | 404, _)) => bail!("another process runs at {url}, the peer URL of this member. {ADVICE}"),
                _ => {}
            }
        }
        match urls.first() {
            Some(url) if !is_here => bail!("this member's peer URL is {url}, which does not lead here. {ADVICE}"),
            _ => Ok(()),
        }
    }

    /// Asks once. `stranger` remembers what runs at a URL that knows of no takeover.
    async fn ask(&self, url: &Url, stranger: &mut Option<&'static str>) -> Result<Answer, String> {
        let (known, patience) = (stranger.take(), self.transport().timeouts.first_response(url));
        match self.get(url, PATH, KNOWN_ANSWER_BYTES_MAX, patience).await.map_err(|why| format!("{why:#}"))? {
            (200, body) => serde_json::from_slice(&body).map_err(|why| format!("its response cannot be read: {why}")),
            (503, _) => Err(READS.into()),
            (404, _) => {
                *stranger = if known.is_some() { known } else { self.identify(url).await };
                Err(stranger.unwrap_or("it knows of no takeover").into())
            }
            (code, body) => Err(crate::member::ask::unexpected(code, &body)),
        }
    }

    async fn identify(&self, url: &Url) -> Option<&'static str> {
        let member = pb::Member::default();
        match survey::survey([(&member, vec![url.clone()])], &self.config, self.tls.as_deref()).await.pop()?.found {
            Found::Etcd => Some(ETCD_RUNS),
            Found::Failed(_) => None,
            _ => Some("a mechi runs there that has not taken over from etcd"),
        }
    }

    /// Copies a state from the member at `url`: what the preparation lacks, or else all chunks. Its manifest comes
    /// last.
    pub(super) async fn fetch(
        &self,
        url: &Url,
        state: u64,
        (to, converter): (&Directory, &Converter),
        progress: impl Fn(u64, u64),
    ) -> Result<()> {
        let (name, list_name) = (state_file(state), retained_file(state));
        let bytes = self.file(url, &name).await?;
        let manifest = Manifest::decode(&bytes, &name)?;
        // Version 0.2.0 has no such list, and no garbage in its chunks.
        let list = self.file(url, &list_name).await.ok();
        let retained = list.as_deref().map(prepared::decode);
        let tally = retained.as_deref().map_or(manifest.tally, prepared::tally);
        ensure!(state_id(&manifest.meta, tally) == state, "{name} has another state");
        let wanted = retained.as_deref().map(|retained| Wanted { meta: &manifest.meta, retained });
        let begun = wanted.map_or(Ok(None), |wanted| block_in_place(|| converter.begins(wanted)))?;
        let after = begun.as_ref().map(|(last, _)| *last);
        let lacking = Vec::from_iter(manifest.chunks.iter().copied().filter(|chunk| Some(chunk.last) > after));
        let copy = |chunk: Chunk| async move {
            let (disk, path) = (to.disk.clone(), join(STATES, &chunk.name()));
            if !to.has(&path)? {
                let file = self.file(url, &chunk.name()).await?;
                chunk::check(&chunk, &file, &path)?;
                spawn_blocking(move || disk::write_atomic(&disk, &path, &file)).await??;
            }
            anyhow::Ok(())
        };
        let mut copies = stream::iter(lacking.iter().copied()).map(copy).buffer_unordered(FETCHES_MAX);
        let mut done = 0;
        while let Some(copied) = copies.next().await {
            copied?;
            done += 1;
            progress(done, lacking.len() as u64);
        }
        if let Some((wanted, (_, tombstones))) = wanted.zip(begun) {
            return block_in_place(|| converter.adopt((state, wanted), tombstones, &manifest));
        }
        list.iter().try_for_each(|list| disk::write_atomic(&to.disk, &join(STATES, &list_name), list))?;
        Ok(disk::write_atomic(&to.disk, &join(STATES, &name), &bytes)?)
    }

    /// Fetches the manifest of a state from the member at `url`.
    pub(super) async fn manifest(&self, url: &Url, state: u64) -> Result<Manifest> {
        let name = state_file(state);
        Ok(Manifest::decode(&self.file(url, &name).await?, &name)?)
    }

    async fn file(&self, url: &Url, name: &str) -> Result<Bytes> {
        let (code, body) = self.get(url, &format!("{PATH}/{name}"), FILE_BYTES_MAX, FILE_TIME_MAX).await?;
        ensure!(code == 200, "it responds with status {code} for {name}");
        Ok(body)
    }

    async fn get(&self, url: &Url, path: &str, bytes_max: usize, patience: Duration) -> Result<(u16, Bytes)> {
        let stream = self.transport().dial(url, b"http/1.1").await.map_err(|error| match error.kind() {
            ErrorKind::ConnectionRefused => anyhow!("connection refused"),
            _ => error.into(),
        })?;
        let response = mechi_net::http::send(stream, mechi_net::http::request(HOST, path), String::new(), bytes_max);
        let response = timeout(patience, response).await.ok();
        response.with_context(|| format!("no response within {patience:?}"))?.map_err(anyhow::Error::from_boxed)
    }

    pub(super) fn transport(&self) -> Transport<'_> {
        Transport::brief(&self.config, self.tls.as_deref())
    }
}
