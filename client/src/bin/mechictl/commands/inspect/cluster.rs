//! Asks all members at once, and remembers them, so that the loss of the configured endpoint ends no view.

use super::load::{self, Reports};
use super::versions::{self, Running};
use super::why_not;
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

/// How long a version holds on one connection, which a restart ends unless there is a proxy. Then the same for a
/// failure to read it.
const VERSION_LIVES: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(10));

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

#[derive(Default)]
struct Known {
    members: Vec<pb::Member>,
    /// One for each endpoint of the last poll.
    clients: Vec<Client>,
    /// By endpoint.
    versions: BTreeMap<Vec<String>, Version>,
    /// By member.
    reports: BTreeMap<u64, Reports>,
    /// The members whose load the last poll has got.
    reporting: Vec<u64>,
    /// The newest that any member has reported; only a leader does, and it may be gone.
    backup_proven_seconds: i64,
}

#[derive(Clone)]
struct Version {
    running: Result<Running, String>,
    read_at: Instant,
    connections: Vec<SocketAddr>,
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
    fn id(&self) -> Option<u64> {
        Some(self.status.as_ref().ok()?.header.as_ref()?.member_id)
    }
}

impl Cluster {
    pub(super) async fn open(call: &mut Call) -> Result<Self, Exit> {
        Ok(Self { session: Session::open(call).await?, known: Mutex::default(), reader: watch::Sender::new(None) })
    }

    pub(super) fn reader(&self) -> watch::Receiver<Option<Reader>> {
        self.reader.subscribe()
    }

    /// The load of the members that have answered the last poll, as far back as `window` and the earlier polls reach.
    pub(super) fn load(&self, window: Duration) -> Value {
        let known = self.known.lock();
        let loads = Vec::from_iter(known.reporting.iter().filter_map(|id| known.reports.get(id)?.over(window)));
        (!loads.is_empty()).then(|| load::sum(&loads)).into()
    }

    /// The members, and their load over `window` or the reason why it is unknown.
    pub(super) async fn poll(&self, window: Duration) -> Value {
        // A poll may replace connections, and the members' last windows still have the old ones.
        let mut own = self.local_addresses();
        let (mut all, answered) = (Vec::<Answers>::new(), watch::Sender::new(false));
        // The first round may name further members.
        for _ in 0..2 {
            let mut clients = self.clients();
            clients.retain(|client| all.iter().all(|asked| asked.client.endpoints() != client.endpoints()));
            all.extend(join_all(clients.into_iter().map(|client| self.ask(client, &answered))).await);
            let listing = all.iter().filter(|answers| !answers.members.is_empty());
            let applied = |answers: &&Answers| answers.status.as_ref().map_or(0, |status| status.raft_applied_index);
            if let Some(newest) = listing.max_by_key(applied) {
                let mut members = newest.members.clone();
                members.sort_by(|one, other| one.name.cmp(&other.name));
                self.known.lock().members = members;
            }
        }
        own.extend(self.local_addresses());
        let members = self.known.lock().members.clone();
        let of = |member: &pb::Member| all.iter().find(|answers| answers.id() == Some(member.id));
        self.choose_reader(members.iter().filter_map(|member| Some((member, of(member)?))));
        let reports = members.iter().filter_map(|member| Some((member.id, of(member)?.load.clone().ok()?)));
        let proven = self.known.lock().keep(reports, &own);
        let answering_first = members.iter().filter_map(of).chain(&all);
        let why = answering_first.filter_map(|answers| answers.load.as_ref().err()).next();
        let statuses = all.iter().filter_map(|answers| answers.status.as_ref().ok());
        let load = self.load(window);
        json!({
            "members": members.iter().map(|member| describe(member, of(member), &all)).collect::<Value>(),
            "revision": statuses.filter_map(|status| Some(status.header.as_ref()?.revision)).max(),
            "error": load.is_null().then(|| why.map_or("no member answers", String::as_str)),
            "load": load,
            "last_known_backup_age_seconds": (proven > 0).then(|| load::age(proven)),
        })
    }

    /// Stays with a member while it has a leader. Without a quorum, it takes the one that has applied the most.
    fn choose_reader<'a>(&self, answering: impl Iterator<Item = (&'a pb::Member, &'a Answers)>) {
        self.reader.send_if_modified(|reader| {
            let is_current =
                |client: &Client| reader.as_ref().is_some_and(|it| it.client.endpoints() == client.endpoints());
            let ranked = answering.filter_map(|(member, Answers { client, status, .. })| {
                let status = status.as_ref().ok()?;
                let has_quorum = status.leader != 0 && !status.is_learner;
                let rank = (has_quorum, has_quorum && is_current(client), status.raft_applied_index);
                Some((rank, Reader { client: client.clone(), name: shown(member.name.as_bytes()), has_quorum }))
            });
            let chosen = ranked.max_by_key(|(rank, _)| *rank).map(|(_, chosen)| chosen);
            let identity = |it: &Option<Reader>| it.as_ref().map(|it| (it.client.endpoints().to_vec(), it.has_quorum));
            let has_changed = identity(reader) != identity(&chosen);
            *reader = chosen;
            has_changed
        });
    }

    fn local_addresses(&self) -> Vec<SocketAddr> {
        self.known.lock().clients.iter().chain([&self.session.client]).flat_map(Client::local_addresses).collect()
    }

    fn clients(&self) -> Vec<Client> {
        let mut known = self.known.lock();
        let clients = clients_of(&self.session.client, &known.members, &known.clients);
        known.versions.retain(|endpoints, _| clients.iter().any(|client| client.endpoints() == &endpoints[..]));
        known.clients.clone_from(&clients);
        clients
    }

    /// Asks one endpoint. `answered` tells whether any has answered in this poll.
    async fn ask(&self, client: Client, answered: &watch::Sender<bool>) -> Answers {
        let began = Instant::now();
        let status = async {
            let status = unless_late(client.status(), answered).await.map_err(|error| why_not("its status", &error));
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
        let load = load.map(|response| response.load.unwrap_or_default()).map_err(|error| match error.kind() {
            Kind::PermissionDenied => "permission denied: the load of clients needs the role root".to_owned(),
            _ => why_not("the load of its clients", &error),
        });
        if status.is_ok() {
            answered.send_replace(true);
        }
        Answers { client, status, took, members: members.map(|list| list.members).unwrap_or_default(), load, running }
    }

    async fn version(&self, client: &Client, answered: &watch::Sender<bool>) -> Result<Running, String> {
        let (endpoints, connections) = (client.endpoints().to_vec(), client.local_addresses());
        let known = self.known.lock().versions.get(&endpoints).cloned();
        let life = |known: &Version| if known.running.is_ok() { VERSION_LIVES.0 } else { VERSION_LIVES.1 };
        if let Some(known) =
            known.filter(|known| known.connections == connections && known.read_at.elapsed() < life(known))
        {
            return known.running;
        }
        let read = unless_late(async { Ok(versions::read(client).await) }, answered).await;
        let running = read.unwrap_or_else(|_| Err(versions::LATE.to_owned()));
        let version = Version { running: running.clone(), read_at: Instant::now(), connections };
        self.known.lock().versions.insert(endpoints, version);
        running
    }
}

impl Known {
    /// Keeps the reports of one poll, and returns the time of the newest backup that is known to be proven.
    fn keep(&mut self, reports: impl Iterator<Item = (u64, LoadResponse)>, own: &[SocketAddr]) -> i64 {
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

/// Clients of the configured endpoints, which may be tunnels, and of the members' URLs. It reuses the `old` ones.
pub(crate) fn clients_of(client: &Client, members: &[pb::Member], old: &[Client]) -> Vec<Client> {
    let is_tls = |url: &String| url.to_ascii_lowercase().starts_with("https://");
    // A member's URL must not take the password out of TLS.
    let needs_tls = client.endpoints().iter().any(is_tls);
    let urls = members.iter().flat_map(|member| &member.client_ur_ls).filter(|url| !needs_tls || is_tls(url));
    let mut clients: Vec<Client> = Vec::new();
    for url in client.endpoints().iter().chain(urls).take(POLLED_ENDPOINTS_MAX) {
        if !clients.iter().any(|client| is_at(client, url)) {
            let old = old.iter().find(|client| is_at(client, url)).cloned();
            clients.extend(old.or_else(|| client.at(url).ok()));
        }
    }
    clients
}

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

/// Whether a client is at one of the member's URLs.
pub(crate) fn is_of(client: &Client, member: &pb::Member) -> bool {
    member.client_ur_ls.iter().any(|url| is_at(client, url))
}

fn describe(member: &pb::Member, answers: Option<&Answers>, all: &[Answers]) -> Value {
    let statuses = || all.iter().filter_map(|answers| answers.status.as_ref().ok());
    // Each member's status lists the alarms of all, as "memberID:7 alarm:NOSPACE".
    let own = format!("memberID:{} ", member.id);
    let errors = statuses().flat_map(|status| &status.errors);
    let errors = errors.filter(|error| error.starts_with(&own) || error.starts_with("alarm:"));
    let alarms: BTreeSet<_> = errors.filter_map(|error| Some(error.split_once("alarm:")?.1.trim())).collect();
    let version = versions::of(member, all.iter().map(|answers| (&answers.client, &answers.running)));
    let mut json = json!({
        "id": format!("{:x}", member.id),
        "name": shown(member.name.as_bytes()),
        "urls": member.client_ur_ls.iter().map(|url| shown(url.as_bytes())).collect::<Value>(),
        "role": "unreachable",
        "alarms": alarms,
        "version": version.as_ref().ok(),
        "version_error": version.as_ref().err(),
    });
    let Some(Answers { status: Ok(status), took, load, .. }) = answers else {
        let tried = all.iter().filter(|answers| is_of(&answers.client, member));
        let why = tried.filter_map(|answers| answers.status.as_ref().err()).next();
        json["error"] = why.map_or(NO_URL, String::as_str).into();
        return json;
    };
    let role = match status.leader {
        0 => "no leader",
        leader if leader == member.id => "leader",
        _ if status.is_learner => "learner",
        _ => "follower",
    };
    let committed = statuses().map(|status| status.raft_index).max().unwrap_or(0);
    (json["role"], json["lag"]) = (role.into(), committed.saturating_sub(status.raft_applied_index).into());
    (json["used_bytes"], json["quota_bytes"]) = (status.db_size_in_use.into(), status.db_size_quota.into());
    json["round_trip_ms"] = (took.as_secs_f64() * 1e3).into();
    json["error"] = load.as_ref().err().cloned().into();
    json
}
