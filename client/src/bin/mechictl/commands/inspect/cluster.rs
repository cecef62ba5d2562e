//! Asks all members at once, and remembers them, so that the loss of the configured endpoint ends no view.

use super::{load, text, why_not};
use crate::call::Call;
use crate::exit::Exit;
use crate::limits::POLLED_ENDPOINTS_MAX;
use crate::session::Session;
use futures_util::future::join_all;
use mechi_client::proto::mechi::v1::{LoadRequest, LoadResponse, inspect_request::Topic};
use mechi_client::{Client, Error, Kind, pb};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How long a poll waits for the other members once one has answered, so that a member that is down stalls no view.
const STRAGGLER_WAIT: Duration = Duration::from_millis(1_500);

pub(super) struct Cluster {
    session: Session,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    members: Vec<pb::Member>,
    /// One for each endpoint of the last poll.
    clients: Vec<Client>,
    /// A client of all members that could serve reads then.
    healthy: Option<Client>,
}

/// What one endpoint has answered.
struct Answers {
    client: Client,
    status: Result<pb::StatusResponse, String>,
    took: Duration,
    members: Vec<pb::Member>,
    load: Result<LoadResponse, String>,
}

impl Answers {
    fn id(&self) -> Option<u64> {
        Some(self.status.as_ref().ok()?.header.as_ref()?.member_id)
    }
}

impl Cluster {
    pub(super) async fn open(call: &mut Call) -> Result<Self, Exit> {
        Ok(Self { session: Session::open(call).await?, known: Mutex::default() })
    }

    /// The client for reads of keys.
    pub(super) fn client(&self) -> Client {
        self.known.lock().healthy.clone().unwrap_or_else(|| self.session.client.clone())
    }

    /// The members, and their load or the reason why it is unknown.
    pub(super) async fn poll(&self) -> Value {
        let (mut all, answered) = (Vec::<Answers>::new(), watch::Sender::new(false));
        // The first round may name further members.
        for _ in 0..2 {
            let mut clients = self.clients();
            clients.retain(|client| all.iter().all(|asked| asked.client.endpoints() != client.endpoints()));
            all.extend(join_all(clients.into_iter().map(|client| ask(client, &answered))).await);
            let listing = all.iter().filter(|answers| !answers.members.is_empty());
            let applied = |answers: &&Answers| answers.status.as_ref().map_or(0, |status| status.raft_applied_index);
            if let Some(newest) = listing.max_by_key(applied) {
                let mut members = newest.members.clone();
                members.sort_by(|one, other| one.name.cmp(&other.name));
                self.known.lock().members = members;
            }
        }
        let mut known = self.known.lock();
        let serves =
            |answers: &&Answers| answers.status.as_ref().is_ok_and(|status| status.leader != 0 && !status.is_learner);
        let serving: Vec<_> =
            all.iter().filter(serves).flat_map(|answers| answers.client.endpoints().to_vec()).collect();
        if known.healthy.as_ref().is_none_or(|client| client.endpoints() != serving) && !serving.is_empty() {
            known.healthy = self.session.at_any(&serving).ok().map(|session| session.client);
        }
        let of = |member: &pb::Member| all.iter().find(|answers| answers.id() == Some(member.id));
        let loads: Vec<_> = known.members.iter().filter_map(|member| of(member)?.load.as_ref().ok()).collect();
        let answering_first = known.members.iter().filter_map(of).chain(&all);
        let why = answering_first.filter_map(|answers| answers.load.as_ref().err()).next();
        let statuses = all.iter().filter_map(|answers| answers.status.as_ref().ok());
        json!({
            "members": known.members.iter().map(|member| describe(member, of(member), &all)).collect::<Value>(),
            "revision": statuses.filter_map(|status| Some(status.header.as_ref()?.revision)).max(),
            "load": (!loads.is_empty()).then(|| load::sum(&loads)),
            "error": loads.is_empty().then(|| why.map_or("no member answers", String::as_str)),
        })
    }

    /// Clients of the configured endpoints, which may be tunnels, and of the members' URLs.
    fn clients(&self) -> Vec<Client> {
        let (client, mut known) = (&self.session.client, self.known.lock());
        let is_tls = |url: &String| url.to_ascii_lowercase().starts_with("https://");
        // A member's URL must not take the password out of TLS.
        let needs_tls = client.endpoints().iter().any(is_tls);
        let urls = known.members.iter().flat_map(|member| &member.client_ur_ls).filter(|url| !needs_tls || is_tls(url));
        let mut clients: Vec<Client> = Vec::new();
        for url in client.endpoints().iter().chain(urls).take(POLLED_ENDPOINTS_MAX) {
            if !clients.iter().any(|client| is_at(client, url)) {
                let old = known.clients.iter().find(|client| is_at(client, url)).cloned();
                clients.extend(old.or_else(|| client.at(url).ok()));
            }
        }
        known.clients.clone_from(&clients);
        clients
    }
}

/// Asks one endpoint. `answered` tells whether any has answered in this poll.
async fn ask(client: Client, answered: &watch::Sender<bool>) -> Answers {
    let began = Instant::now();
    let status = async { (unless_late(client.status(), answered).await, began.elapsed()) };
    let members = unless_late(client.member_list(false), answered);
    let load = unless_late(client.inspect(Topic::Load(LoadRequest {})), answered);
    let ((status, took), members, load) = tokio::join!(status, members, load);
    if status.is_ok() {
        answered.send_replace(true);
    }
    let load = load.map(|response| response.load.unwrap_or_default()).map_err(|error| match error.kind() {
        Kind::PermissionDenied => "permission denied: the load of clients needs the role root".to_owned(),
        _ => why_not("the load of its clients", &error),
    });
    let status = status.map_err(|error| why_not("its status", &error));
    Answers { client, status, took, members: members.map(|list| list.members).unwrap_or_default(), load }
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

fn describe(member: &pb::Member, answers: Option<&Answers>, all: &[Answers]) -> Value {
    let statuses = || all.iter().filter_map(|answers| answers.status.as_ref().ok());
    // Each member's status lists the alarms of all, as "memberID:7 alarm:NOSPACE".
    let own = format!("memberID:{} ", member.id);
    let errors = statuses().flat_map(|status| &status.errors);
    let errors = errors.filter(|error| error.starts_with(&own) || error.starts_with("alarm:"));
    let alarms: BTreeSet<_> = errors.filter_map(|error| Some(error.split_once("alarm:")?.1.trim())).collect();
    let mut json = json!({
        "id": format!("{:x}", member.id),
        "name": text(member.name.as_bytes()),
        "urls": member.client_ur_ls.iter().map(|url| text(url.as_bytes())).collect::<Value>(),
        "role": "unreachable",
        "alarms": alarms,
    });
    let Some(Answers { status: Ok(status), took, load, .. }) = answers else {
        let tried = all.iter().filter(|answers| member.client_ur_ls.iter().any(|url| is_at(&answers.client, url)));
        let why = tried.filter_map(|answers| answers.status.as_ref().err()).next();
        json["error"] = why.map_or("it has no client URL that leads to it from here", String::as_str).into();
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
