//! Polls all members of a cluster, for `top` and `ui`: a survey, and then each member's load.
//!
//! Each poll also chooses the member that serves the reads of `ui`'s web page.

use super::load::{self, Reports};
use super::{versions, why_unanswered};
use crate::call::Call;
use crate::commands::doctor;
use crate::exit::{ERROR, Exit};
use crate::finding::Finding;
use crate::quoting::{one_line, shown};
use crate::session::Session;
use crate::survey::visit::{Visit, is_about_login};
use crate::survey::{Survey, Surveyor};
use futures_util::future::join_all;
use mechi_client::proto::mechi::v1::{LoadRequest, LoadResponse, inspect_request::Topic};
use mechi_client::{Client, Kind, pb};
use parking_lot::Mutex;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::sync::watch;

pub(super) struct Cluster {
    session: Session,
    surveyor: Surveyor,
    /// The program's name with its connection flags, for the commands that findings suggest.
    invocation: String,
    loads: Mutex<Loads>,
    /// The error says why no member serves this client.
    reader: watch::Sender<Result<Reader, String>>,
}

/// The member that serves the page's reads.
#[derive(Clone)]
pub(super) struct Reader {
    pub(super) client: Client,
    pub(super) name: String,
    pub(super) has_quorum: bool,
    /// The user, if it is known.
    pub(super) user: Option<String>,
}

/// What is kept from one poll to the next.
#[derive(Default)]
struct Loads {
    /// The recent load reports of each member, by its id.
    reports: BTreeMap<u64, Reports>,
    /// The ids of the members that reported their load in the last poll.
    reporting: Vec<u64>,
    /// The time of the newest proven backup. It is kept since only a leader reports it, and the leader may be gone.
    backup_proven_seconds: i64,
}

impl Cluster {
    pub(super) async fn open(call: &mut Call) -> Result<Self, Exit> {
        let session = Session::open(call).await?;
        let surveyor = Surveyor::new(session.client.config().clone(), &[], call.flags.duration("command-timeout"));
        let surveyor = surveyor.map_err(|error| Exit::new(ERROR, session.error_message(&error)))?;

        let reader = watch::Sender::new(Err(NO_ANSWER.to_owned()));
        Ok(Self { session, surveyor, invocation: call.invocation.clone(), loads: Mutex::default(), reader })
    }

    pub(super) fn reader(&self) -> watch::Receiver<Result<Reader, String>> {
        self.reader.subscribe()
    }

    /// The doctor's findings.
    pub(super) async fn findings(&self) -> Vec<Finding> {
        doctor::findings(&self.surveyor, &self.invocation).await
    }

    /// The total load of the members that answered the last poll, averaged over `window`, or over a shorter time if we
    /// have not polled for that long.
    pub(super) fn load(&self, window: Duration) -> Value {
        let known = self.loads.lock();
        let loads = Vec::from_iter(known.reporting.iter().filter_map(|id| known.reports.get(id)?.over(window)));
        if loads.is_empty() { Value::Null } else { load::sum(&loads) }
    }

    /// The members, and their load over `window` or the reason why it is unknown.
    pub(super) async fn poll(&self, window: Duration) -> Value {
        // We recognise our own connections in the load reports by their addresses. Collect these before and after the
        // poll, since the poll may replace a connection that the reports still mention.
        let mut own_addresses = self.local_addresses();
        let survey = self.surveyor.survey().await;
        self.choose_reader(&survey);
        let loads = join_all(survey.members.iter().map(|member| self.ask_load(&survey, member))).await;
        own_addresses.extend(self.local_addresses());

        let members = || survey.members.iter().zip(&loads);
        let reports = members().filter_map(|(member, load)| Some((member.id, load.clone().ok()?)));
        let backup_proven_seconds = self.loads.lock().store(&survey.members, reports, &own_addresses);
        let load = self.load(window);

        // The error of a member that has answered says more than that of one that is down.
        let of_answering = members().filter(|(member, _)| survey.visit_of(member.id).is_some());
        let why_no_load = of_answering.filter_map(|(_, load)| load.clone().err()).next();
        let statuses = survey.visits.iter().filter_map(|visit| visit.answers.status.as_ref());
        json!({
            "members": members().map(|(member, load)| describe(&survey, member, load)).collect::<Value>(),
            "revision": statuses.filter_map(|status| Some(status.header.as_ref()?.revision)).max(),
            "error": load.is_null().then(|| why_no_load.unwrap_or_else(|| why_no_status(&survey))),
            "is_login_refused": refused_login(&survey).is_some(),
            "load": load,
            "last_known_backup_age_seconds": (backup_proven_seconds > 0).then(|| load::age(backup_proven_seconds)),
        })
    }

    async fn ask_load(&self, survey: &Survey, member: &pb::Member) -> Result<LoadResponse, String> {
        let visit = serving(survey, member).ok_or_else(|| one_line(&survey.why_not_serving(member)))?;

        match visit.client.with_timeout(self.surveyor.visit_time_limit()).inspect(Topic::Load(LoadRequest {})).await {
            Ok(response) => Ok(response.load.unwrap_or_default()),
            Err(error) if error.kind() == Kind::PermissionDenied => {
                Err("permission denied: the load of clients needs the role root".to_owned())
            }
            Err(error) => Err(why_unanswered("the load of its clients", &error)),
        }
    }

    /// Chooses the member that serves reads. Keeps the current choice while that member has a quorum. Otherwise prefers
    /// a member with a quorum, and then the highest applied index.
    fn choose_reader(&self, survey: &Survey) {
        let by_password = survey.config.credentials.as_ref().map(|credentials| credentials.user.clone());
        let user = by_password.or_else(|| survey.own_certificate.as_ref().map(|own| own.common_name.clone()));

        self.reader.send_if_modified(|current| {
            let candidates = survey.members.iter().filter_map(|member| {
                let visit = serving(survey, member)?;
                let has_quorum = visit.has_leader() && !visit.is_learner();
                let is_current = current.as_ref().is_ok_and(|reader| reader.client.endpoints()[0] == visit.url());

                let rank = (has_quorum, has_quorum && is_current, visit.applied_index());
                let name = shown(member.name.as_bytes());
                Some((rank, Reader { client: visit.client.clone(), name, has_quorum, user: user.clone() }))
            });
            let why_none = || refused_login(survey).map_or(NO_ANSWER, |_| "the login is refused").to_owned();
            let chosen = candidates.max_by_key(|(rank, _)| *rank).map(|(_, reader)| reader).ok_or_else(why_none);

            let identity = |reader: &Reader| (reader.client.endpoints().to_vec(), reader.has_quorum);
            let has_changed = current.as_ref().map(identity) != chosen.as_ref().map(identity);
            *current = chosen;
            has_changed
        });
    }

    /// The addresses of this program's own connections.
    fn local_addresses(&self) -> Vec<SocketAddr> {
        [self.surveyor.local_addresses(), self.session.client.local_addresses()].concat()
    }
}

const NO_ANSWER: &str = "no member answers";

impl Loads {
    /// Stores the load reports of one poll, and returns the time of the newest backup that is known to be proven.
    fn store(
        &mut self,
        members: &[pb::Member],
        reports: impl Iterator<Item = (u64, LoadResponse)>,
        own: &[SocketAddr],
    ) -> i64 {
        self.reports.retain(|id, _| members.iter().any(|member| member.id == *id));
        self.reporting.clear();
        for (id, report) in reports {
            self.backup_proven_seconds = self.backup_proven_seconds.max(report.backup_proven_seconds);
            self.reports.entry(id).or_default().add(report, own, Instant::now());
            self.reporting.push(id);
        }
        self.backup_proven_seconds
    }
}

/// The visit whose connection by gRPC leads to `member`.
fn serving<'a>(survey: &'a Survey, member: &pb::Member) -> Option<&'a Visit> {
    survey.visits.iter().find(|visit| visit.answers.status.is_some() && visit.id() == Some(member.id))
}

fn refused_login(survey: &Survey) -> Option<&mechi_client::Error> {
    let without_status = survey.visits.iter().filter(|visit| visit.answers.status.is_none());
    without_status.filter_map(Visit::error).find(|error| is_about_login(error))
}

/// Says why no member has answered, and records that for the diagnosis after a failed command.
fn why_no_status(survey: &Survey) -> String {
    if let Some(error) = refused_login(survey).or_else(|| survey.visits.iter().find_map(Visit::error)) {
        return why_unanswered("its status", error);
    }

    let last = survey.visits.first().map_or_else(|| NO_ANSWER.to_owned(), Visit::why_not_serving);
    why_unanswered("its status", &mechi_client::Error::Unavailable { last })
}

/// A member's entry in the view.
fn describe(survey: &Survey, member: &pb::Member, load: &Result<LoadResponse, String>) -> Value {
    // An alarm of the id 0 is for all members.
    let is_raised =
        |kind: &&str| survey.visits.iter().flat_map(|visit| visit.alarmed(kind)).any(|id| id == member.id || id == 0);
    let alarms: Value = ["CORRUPT", "NOSPACE"].into_iter().filter(is_raised).collect();
    let visit = survey.visit_to(member);
    let version = versions::of(survey, member);

    let mut json = json!({
        "id": format!("{:x}", member.id),
        "name": shown(member.name.as_bytes()),
        "urls": member.client_ur_ls.iter().map(|url| shown(url.as_bytes())).collect::<Value>(),
        "role": visit.map_or("unreachable", Visit::role),
        "alarms": alarms,
        "version": version.as_ref().ok(),
        "version_error": version.as_ref().err(),
        "error": load.as_ref().err(),
    });

    if let Some(visit) = visit.filter(|visit| visit.role() != "starting") {
        json["lag"] = survey.lag_of(visit).into();
        json["used_bytes"] = visit.used_bytes().into();
        json["quota_bytes"] = visit.quota_bytes().unwrap_or(0).into();
        json["round_trip_ms"] = serving(survey, member).map(|it| it.answers.round_trip.as_secs_f64() * 1e3).into();
    }
    json
}
