//! Polls all members of a cluster, for `top` and `ui`.
//!
//! These views matter most when members are down. So a poll asks every endpoint at once, and does not wait long for the
//! others once one has answered. The members are remembered, so the view goes on if the configured endpoint is lost.
//! Each poll also chooses the member that serves the reads of `ui`'s web page.

use super::load::{self, Reports};
use super::versions::{self, Running};
use super::why_unanswered;
use crate::call::Call;
use crate::exit::Exit;
use crate::limits::POLLED_ENDPOINTS_MAX;
use crate::quoting::shown;
use crate::session::Session;
use futures_util::future::join_all;
use mechi_client::proto::mechi::v1::{LoadRequest, LoadResponse, inspect_request::Topic};
use mechi_client::{Client, Error, Kind, pb};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How long a poll waits for the other members once one has answered, so that a member that is down stalls no view.
const STRAGGLER_WAIT: Duration = Duration::from_millis(1_500);

/// How long a member's version is cached. A new connection invalidates the cache, since the member may have restarted.
/// The time limit covers restarts that a proxy hides from us.
const VERSION_TTL: Duration = Duration::from_secs(60);

/// How long a failure to read the version is cached.
const VERSION_FAILURE_TTL: Duration = Duration::from_secs(10);

pub(super) const NO_URL: &str = "it has no client URL that leads to it from here";

pub(super) struct Cluster {
    session: Session,
    known: Mutex<Known>,
    /// `None` while no member answers.
    reader: watch::Sender<Option<Reader>>,
}

/// The member that serves the page's reads.
#[derive(Clone)]
pub(super) struct Reader {
    pub(super) client: Client,
    pub(super) name: String,
    pub(super) has_quorum: bool,
}

/// The state that is kept from one poll to the next.
#[derive(Default)]
struct Known {
    members: Vec<pb::Member>,
    /// A client for each endpoint of the last poll.
    clients: Vec<Client>,
    /// The cached version of each endpoint.
    versions: BTreeMap<Vec<String>, CachedVersion>,
    /// The recent load reports of each member, by its id.
    reports: BTreeMap<u64, Reports>,
    /// The ids of the members that reported their load in the last poll.
    reporting: Vec<u64>,
    /// The time of the newest proven backup. It is kept since only a leader reports it, and the leader may be gone.
    backup_proven_seconds: i64,
}

/// A cached result of reading an endpoint's version.
#[derive(Clone)]
struct CachedVersion {
    running: Result<Running, String>,
    read_at: Instant,
    connections: Vec<SocketAddr>,
}

impl CachedVersion {
    fn is_current(&self, connections: &[SocketAddr]) -> bool {
        let ttl = if self.running.is_ok() { VERSION_TTL } else { VERSION_FAILURE_TTL };
        self.connections == connections && self.read_at.elapsed() < ttl
    }
}

/// What one endpoint has answered.
struct Answers {
    client: Client,
    status: Result<pb::StatusResponse, String>,
    took: Duration,
    members: Vec<pb::Member>,
    load: Result<LoadResponse, String>,
    running: Result<Running, String>,
}

impl Answers {
    fn member_id(&self) -> Option<u64> {
        Some(self.status.as_ref().ok()?.header.as_ref()?.member_id)
    }

    fn applied_index(&self) -> u64 {
        self.status.as_ref().map_or(0, |status| status.raft_applied_index)
    }
}

/// What all endpoints have answered in one poll.
#[derive(Default)]
struct Poll {
    answers: Vec<Answers>,
}

impl Poll {
    fn has_asked(&self, client: &Client) -> bool {
        self.answers.iter().any(|answers| answers.client.endpoints() == client.endpoints())
    }

    fn of(&self, member: &pb::Member) -> Option<&Answers> {
        self.answers.iter().find(|answers| answers.member_id() == Some(member.id))
    }

    fn statuses(&self) -> impl Iterator<Item = &pb::StatusResponse> {
        self.answers.iter().filter_map(|answers| answers.status.as_ref().ok())
    }

    /// The member list of the endpoint with the highest applied index, sorted by name.
    fn members(&self) -> Option<Vec<pb::Member>> {
        let with_list = self.answers.iter().filter(|answers| !answers.members.is_empty());
        let mut members = with_list.max_by_key(|answers| answers.applied_index())?.members.clone();
        members.sort_by(|one, other| one.name.cmp(&other.name));
        Some(members)
    }

    /// Explains why the load is unknown. Prefers the error of a member that answered to that of an unreachable
    /// endpoint.
    fn why_no_load(&self, members: &[pb::Member]) -> &str {
        let mut candidates = members.iter().filter_map(|member| self.of(member)).chain(&self.answers);
        candidates.find_map(|answers| answers.load.as_ref().err()).map_or("no member answers", String::as_str)
    }

    /// A member's alarms. Each member's status lists the alarms of all, as `memberID:7 alarm:NOSPACE`.
    fn alarms(&self, member: &pb::Member) -> BTreeSet<&str> {
        let own_prefix = format!("memberID:{} ", member.id);

        let mut alarms = BTreeSet::new();
        for error in self.statuses().flat_map(|status| &status.errors) {
            let concerns_member = error.starts_with(&own_prefix) || error.starts_with("alarm:");
            if concerns_member && let Some((_, alarm)) = error.split_once("alarm:") {
                alarms.insert(alarm.trim());
            }
        }
        alarms
    }

    /// A member's entry in the view.
    fn describe(&self, member: &pb::Member) -> Value {
        let version = versions::of(member, self.answers.iter().map(|answers| (&answers.client, &answers.running)));
        let mut json = json!({
            "id": format!("{:x}", member.id),
            "name": shown(member.name.as_bytes()),
            "urls": member.client_ur_ls.iter().map(|url| shown(url.as_bytes())).collect::<Value>(),
            "role": "unreachable",
            "alarms": self.alarms(member),
            "version": version.as_ref().ok(),
            "version_error": version.as_ref().err(),
        });

        let Some(Answers { status: Ok(status), took, load, .. }) = self.of(member) else {
            let mut tried = self.answers.iter().filter(|answers| is_client_of(&answers.client, member));
            let why = tried.find_map(|answers| answers.status.as_ref().err());
            json["error"] = why.map_or(NO_URL, String::as_str).into();
            return json;
        };

        let role = match status.leader {
            0 => "no leader",
            leader if leader == member.id => "leader",
            _ if status.is_learner => "learner",
            _ => "follower",
        };
        let committed = self.statuses().map(|status| status.raft_index).max().unwrap_or(0);

        json["role"] = role.into();
        json["lag"] = committed.saturating_sub(status.raft_applied_index).into();
        json["used_bytes"] = status.db_size_in_use.into();
        json["quota_bytes"] = status.db_size_quota.into();
        json["round_trip_ms"] = (took.as_secs_f64() * 1e3).into();
        json["error"] = load.as_ref().err().cloned().into();
        json
    }
}

impl Cluster {
    pub(super) async fn open(call: &mut Call) -> Result<Self, Exit> {
        Ok(Self { session: Session::open(call).await?, known: Mutex::default(), reader: watch::Sender::new(None) })
    }

    pub(super) fn reader(&self) -> watch::Receiver<Option<Reader>> {
        self.reader.subscribe()
    }

    /// The total load of the members that answered the last poll, averaged over `window`, or over a shorter time if we
    /// have not polled for that long.
    pub(super) fn load(&self, window: Duration) -> Value {
        let known = self.known.lock();
        let loads = Vec::from_iter(known.reporting.iter().filter_map(|id| known.reports.get(id)?.over(window)));
        if loads.is_empty() { Value::Null } else { load::sum(&loads) }
    }

    /// The members, and their load over `window` or the reason why it is unknown.
    pub(super) async fn poll(&self, window: Duration) -> Value {
        // We recognise our own connections in the load reports by their addresses. Collect these before and after the
        // poll, since the poll may replace a connection that the reports still mention.
        let mut own_addresses = self.local_addresses();
        let poll = self.ask_all().await;
        own_addresses.extend(self.local_addresses());

        let members = self.known.lock().members.clone();
        self.choose_reader(&members, &poll);

        let reports = members.iter().filter_map(|member| Some((member.id, poll.of(member)?.load.clone().ok()?)));
        let backup_proven_seconds = self.known.lock().store_reports(reports, &own_addresses);
        let load = self.load(window);

        json!({
            "members": members.iter().map(|member| poll.describe(member)).collect::<Value>(),
            "revision": poll.statuses().filter_map(|status| Some(status.header.as_ref()?.revision)).max(),
            "error": load.is_null().then(|| poll.why_no_load(&members)),
            "load": load,
            "last_known_backup_age_seconds": (backup_proven_seconds > 0).then(|| load::age(backup_proven_seconds)),
        })
    }

    /// Asks all known endpoints. A second round asks the members that the first round has discovered.
    async fn ask_all(&self) -> Poll {
        let answered = watch::Sender::new(false);
        let mut poll = Poll::default();

        for _ in 0..2 {
            let mut clients = self.clients();
            clients.retain(|client| !poll.has_asked(client));
            let answers = join_all(clients.into_iter().map(|client| self.ask(client, &answered))).await;
            poll.answers.extend(answers);

            if let Some(members) = poll.members() {
                self.known.lock().members = members;
            }
        }
        poll
    }

    /// Chooses the member that serves reads. Keeps the current choice while that member has a quorum. Otherwise prefers
    /// a member with a quorum, and then the highest applied index.
    fn choose_reader(&self, members: &[pb::Member], poll: &Poll) {
        self.reader.send_if_modified(|current| {
            let candidates = members.iter().filter_map(|member| {
                let Answers { client, status, .. } = poll.of(member)?;
                let status = status.as_ref().ok()?;

                let has_quorum = status.leader != 0 && !status.is_learner;
                let is_current = current.as_ref().is_some_and(|reader| reader.client.endpoints() == client.endpoints());
                let rank = (has_quorum, has_quorum && is_current, status.raft_applied_index);
                Some((rank, Reader { client: client.clone(), name: shown(member.name.as_bytes()), has_quorum }))
            });
            let chosen = candidates.max_by_key(|(rank, _)| *rank).map(|(_, reader)| reader);

            let identity = |reader: &Reader| (reader.client.endpoints().to_vec(), reader.has_quorum);
            let has_changed = current.as_ref().map(identity) != chosen.as_ref().map(identity);
            *current = chosen;
            has_changed
        });
    }

    /// The addresses of this program's own connections.
    fn local_addresses(&self) -> Vec<SocketAddr> {
        self.known.lock().clients.iter().chain([&self.session.client]).flat_map(Client::local_addresses).collect()
    }

    /// A client for each endpoint. It forgets the clients and versions of endpoints that are gone.
    fn clients(&self) -> Vec<Client> {
        let mut known = self.known.lock();
        let clients = clients_of(&self.session.client, &known.members, &known.clients);
        known.versions.retain(|endpoints, _| clients.iter().any(|client| client.endpoints() == &endpoints[..]));
        known.clients.clone_from(&clients);
        clients
    }

    /// Asks one endpoint. `answered` tells whether any endpoint has answered in this poll.
    async fn ask(&self, client: Client, answered: &watch::Sender<bool>) -> Answers {
        let began = Instant::now();
        let status = async {
            let status =
                unless_late(client.status(), answered).await.map_err(|error| why_unanswered("its status", &error));
            let took = began.elapsed();
            let running = match &status {
                Ok(_) => self.version(&client, answered).await,
                Err(why) => Err(why.clone()),
            };
            (status, took, running)
        };
        let members = unless_late(client.member_list(false), answered);
        let load = unless_late(client.inspect(Topic::Load(LoadRequest {})), answered);
        let ((status, took, running), members, load) = tokio::join!(status, members, load);
        if status.is_ok() {
            answered.send_replace(true);
        }

        let members = members.map(|list| list.members).unwrap_or_default();
        let load = match load {
            Ok(response) => Ok(response.load.unwrap_or_default()),
            Err(error) if error.kind() == Kind::PermissionDenied => {
                Err("permission denied: the load of clients needs the role root".to_owned())
            }
            Err(error) => Err(why_unanswered("the load of its clients", &error)),
        };
        Answers { client, status, took, members, load, running }
    }

    /// The member and the version that run at an endpoint. Uses the cached result if it is still valid.
    async fn version(&self, client: &Client, answered: &watch::Sender<bool>) -> Result<Running, String> {
        let endpoints = client.endpoints().to_vec();
        let connections = client.local_addresses();

        let cached = self.known.lock().versions.get(&endpoints).cloned();
        if let Some(cached) = cached.filter(|cached| cached.is_current(&connections)) {
            return cached.running;
        }

        let read = unless_late(async { Ok(versions::read(client).await) }, answered).await;
        let running = read.unwrap_or_else(|_| Err(versions::LATE.to_owned()));

        let version = CachedVersion { running: running.clone(), read_at: Instant::now(), connections };
        self.known.lock().versions.insert(endpoints, version);
        running
    }
}

impl Known {
    /// Stores the load reports of one poll, and returns the time of the newest backup that is known to be proven.
    fn store_reports(&mut self, reports: impl Iterator<Item = (u64, LoadResponse)>, own: &[SocketAddr]) -> i64 {
        self.reports.retain(|id, _| self.members.iter().any(|member| member.id == *id));
        self.reporting.clear();
        for (id, report) in reports {
            self.backup_proven_seconds = self.backup_proven_seconds.max(report.backup_proven_seconds);
            self.reports.entry(id).or_default().add(report, own, Instant::now());
            self.reporting.push(id);
        }
        self.backup_proven_seconds
    }
}

/// Returns a client for each configured endpoint and each member's client URL, reusing clients from `old`. The
/// configured endpoints are included since they may be tunnels to otherwise unreachable members.
pub(crate) fn clients_of(client: &Client, members: &[pb::Member], old: &[Client]) -> Vec<Client> {
    let is_tls = |url: &String| url.to_ascii_lowercase().starts_with("https://");
    // If the user connects with TLS, skip members' URLs without TLS, so that the password is never sent in the clear.
    let needs_tls = client.endpoints().iter().any(is_tls);
    let urls = members.iter().flat_map(|member| &member.client_ur_ls).filter(|url| !needs_tls || is_tls(url));

    let mut clients: Vec<Client> = Vec::new();
    for url in client.endpoints().iter().chain(urls).take(POLLED_ENDPOINTS_MAX) {
        if clients.iter().any(|client| is_at(client, url)) {
            continue;
        }

        if let Some(reused) = old.iter().find(|client| is_at(client, url)) {
            clients.push(reused.clone());
        } else if let Ok(new) = client.at(url) {
            clients.push(new);
        }
    }
    clients
}

/// Waits for a call. Once any endpoint has `answered`, gives up after a further [`STRAGGLER_WAIT`].
async fn unless_late<T>(
    call: impl Future<Output = Result<T, Error>>,
    answered: &watch::Sender<bool>,
) -> Result<T, Error> {
    let late = async {
        let _ = answered.subscribe().wait_for(|answered| *answered).await;
        tokio::time::sleep(STRAGGLER_WAIT).await;
    };
    tokio::select! {
        biased;
        response = call => response,
        () = late => Err(Error::Deadline { last: None }),
    }
}

fn is_at(client: &Client, url: &str) -> bool {
    client.endpoints().iter().any(|own| own.trim_start_matches("http://") == url.trim_start_matches("http://"))
}

/// Whether a client's endpoint is one of the member's client URLs.
pub(crate) fn is_client_of(client: &Client, member: &pb::Member) -> bool {
    member.client_ur_ls.iter().any(|url| is_at(client, url))
}
