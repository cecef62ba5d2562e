//! What one endpoint says about its member, by gRPC and by HTTP.
//!
//! Either source may be missing: a login needs a quorum, and a port may serve only gRPC. The methods of [`Visit`] take
//! each figure from the source that has it.

use super::metrics::{Metrics, Sample};
use super::obstacle::Obstacle;
use super::probe;
use super::scrape::{Scrape, now_seconds};
use super::urls::{address_and_host, is_secure};
use futures_util::future::{Either, select};
use mechi_client::pb::{Member, StatusResponse};
use mechi_client::{Client, Error, Get, Kind, without_password};
use mechi_pki::Certificate;
use mechi_report::{Peer, Report, State};
use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// For how long gRPC gets to succeed after HTTP has failed for no clear reason. The probes that follow otherwise would
/// show in the member's report as those of a refused client.
const PROBE_DELAY_MAX: Duration = Duration::from_millis(500);

/// Invariant: `answers` and `scrape` are of the same member, once the survey has [split](Visit::split) the visit.
pub(crate) struct Visit {
    pub(crate) client: Client,
    pub(crate) answers: Answers,
    pub(crate) scrape: Result<Scrape, Obstacle>,
    /// The Unix time at which the certificate presented on this port expires. Set only if the metrics do not report it.
    pub(crate) certificate_end: Option<i64>,
    /// A second reading of the metrics, taken to measure the present duration of fsyncs.
    pub(crate) later_metrics: Option<Metrics>,
}

/// The responses by gRPC.
#[derive(Default)]
pub(crate) struct Answers {
    pub(crate) status: Option<StatusResponse>,
    /// How long the status has taken.
    pub(crate) round_trip: Duration,
    pub(crate) members: Vec<Member>,
    /// Whether etcd's gRPC proxy has answered, which lists only itself as a member.
    pub(crate) is_proxy: bool,
    pub(crate) read: Read,
}

/// The outcome of a linearizable read, which only a member with a quorum can serve.
#[derive(Default)]
pub(crate) enum Read {
    Confirmed,
    /// The member refuses this client or all reads, which says nothing about the quorum.
    Refused(Error),
    /// The read timed out or failed.
    Failed(Error),
    /// No read was sent, since it could not have reached the member, or the member has said that it serves none.
    #[default]
    Untried,
}

impl Visit {
    /// Queries the client's only endpoint. Takes at most 1.25 times `time_limit`.
    pub(crate) async fn make(client: Client, time_limit: Duration) -> Self {
        let began = Instant::now();
        let time_left = || time_limit.saturating_sub(began.elapsed());
        let (scrape, answers) = query(&client, time_limit).await;

        let mut visit = Self { client, answers, scrape, certificate_end: None, later_metrics: None };
        // A member that takes over answers no gRPC call. So it has just switched, and its report is outdated.
        if visit.state() == Some(State::Takeover) && visit.answers.status.is_some() {
            visit.scrape = Scrape::take(&visit.client, time_left()).await;
        }

        let lacks_expiry = visit.samples("mechi_certificate_expiration_timestamp_seconds").next().is_none();
        if visit.id().is_some() && is_secure(visit.url()) && lacks_expiry && visit.report().is_none() {
            visit.certificate_end =
                timeout(time_left(), certificate_end(visit.url(), time_left())).await.ok().flatten();
        }
        visit
    }

    /// A visit by HTTP alone.
    pub(super) fn of_scrape(client: Client, scrape: Scrape) -> Self {
        Self { client, answers: Answers::default(), scrape: Ok(scrape), certificate_end: None, later_metrics: None }
    }

    /// Takes the scrape out if it is of another member than the answers by gRPC, as behind a load balancer.
    pub(super) fn split(&mut self) -> Option<Scrape> {
        if self.metrics()?.member_id() == self.id() {
            return None;
        }
        std::mem::replace(&mut self.scrape, Err(Obstacle::Other("another member has answered".to_owned()))).ok()
    }

    /// What the member says about itself; `None` for etcd, and for Mechi before 0.5.0.
    pub(crate) fn report(&self) -> Option<&Report> {
        self.scrape.as_ref().ok()?.report.as_ref()
    }

    pub(crate) fn state(&self) -> Option<State> {
        Some(self.report()?.state)
    }

    /// How this member sees another one.
    pub(crate) fn peer(&self, id: u64) -> Option<&Peer> {
        self.report()?.peers.iter().find(|peer| peer.id == id)
    }

    /// The members, as gRPC or else the report lists them.
    pub(crate) fn members(&self) -> Vec<Member> {
        let Some(report) = self.report().filter(|_| self.answers.members.is_empty()) else {
            return self.answers.members.clone();
        };

        let member = |mechi_report::Listed { id, name, peer_urls, client_urls, is_learner }| Member {
            id,
            name,
            peer_ur_ls: peer_urls,
            client_ur_ls: client_urls,
            is_learner,
        };
        report.members.iter().cloned().map(member).collect()
    }

    /// The error of the first call by gRPC that has failed.
    pub(crate) fn error(&self) -> Option<&Error> {
        match &self.answers.read {
            Read::Refused(error) | Read::Failed(error) => Some(error),
            Read::Confirmed | Read::Untried => None,
        }
    }

    /// Says why the endpoint does not serve this client, as a clause.
    pub(crate) fn why_not_serving(&self) -> String {
        match (self.report(), self.obstacle(), self.error()) {
            (Some(report), ..) if report.state == State::Takeover => format!("takeover from etcd: {}", report.reason),
            (Some(report), ..) if report.state != State::Serving => report.reason.clone(),
            (_, Some(obstacle), _) => format!("{} {obstacle}", without_password(self.url())),
            (_, _, Some(error)) => error.to_string(),
            _ => "it knows no leader".to_owned(),
        }
    }

    pub(crate) fn role(&self) -> &'static str {
        match self.state() {
            Some(State::Takeover | State::Starting | State::WaitsForSpace) => "starting",
            _ if !self.has_leader() => "no leader",
            _ if self.is_leader() => "leader",
            _ if self.is_learner() => "learner",
            _ => "follower",
        }
    }

    pub(crate) fn url(&self) -> &str {
        &self.client.endpoints()[0]
    }

    /// The id of the member that has answered.
    pub(crate) fn id(&self) -> Option<u64> {
        let by_status = self.answers.status.as_ref().and_then(|status| status.header).map(|header| header.member_id);
        by_status.or_else(|| self.metrics()?.member_id())
    }

    /// Why no member has answered.
    pub(crate) fn obstacle(&self) -> Option<&Obstacle> {
        let is_refused = matches!(self.answers.read, Read::Refused(_));
        self.scrape.as_ref().err().filter(|_| self.answers.status.is_none() && !is_refused)
    }

    pub(crate) fn metrics(&self) -> Option<&Metrics> {
        self.scrape.as_ref().ok().map(|scrape| &scrape.metrics)
    }

    pub(crate) fn metric(&self, name: &str) -> Option<f64> {
        self.metrics()?.value(name)
    }

    pub(crate) fn samples<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Sample> {
        self.metrics().into_iter().flat_map(move |metrics| metrics.samples(name))
    }

    /// A figure from the status, or else from a metric; 0 if both are missing.
    fn figure(&self, of_status: impl Fn(&StatusResponse) -> u64, metric: &str) -> u64 {
        let by_status = self.answers.status.as_ref().map(of_status);
        by_status.unwrap_or_else(|| self.metric(metric).unwrap_or(0.0) as u64)
    }

    pub(crate) fn has_leader(&self) -> bool {
        self.figure(|status| status.leader, "etcd_server_has_leader") != 0
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.figure(|status| u64::from(Some(status.leader) == self.id()), "etcd_server_is_leader") != 0
    }

    pub(crate) fn is_learner(&self) -> bool {
        self.figure(|status| status.is_learner.into(), "etcd_server_is_learner") != 0
    }

    pub(crate) fn is_stepped_out(&self) -> bool {
        self.metric("mechi_stepped_out").is_some_and(|value| value > 0.0)
    }

    pub(crate) fn applied_index(&self) -> u64 {
        self.figure(|status| status.raft_applied_index, "etcd_server_proposals_applied_total")
    }

    pub(crate) fn revision(&self) -> u64 {
        let of_status = |status: &StatusResponse| status.header.unwrap_or_default().revision.unsigned_abs();
        self.figure(of_status, "etcd_debugging_mvcc_current_revision")
    }

    pub(crate) fn compact_revision(&self) -> Option<u64> {
        self.metric("etcd_debugging_mvcc_compact_revision").map(|revision| revision as u64)
    }

    /// The bytes that count against the quota. etcd counts its whole file, including free pages.
    pub(crate) fn used_bytes(&self) -> u64 {
        if self.is_etcd() {
            self.figure(|status| status.db_size.unsigned_abs(), "etcd_mvcc_db_total_size_in_bytes")
        } else {
            self.live_bytes()
        }
    }

    /// The bytes of all revisions that are not compacted.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.figure(|status| status.db_size_in_use.unsigned_abs(), "etcd_mvcc_db_total_size_in_use_in_bytes")
    }

    /// `None` if there is no quota, or it is unknown.
    pub(crate) fn quota_bytes(&self) -> Option<u64> {
        let by_status = self.answers.status.as_ref().map(|status| status.db_size_quota);
        let quota = self.metric("etcd_server_quota_backend_bytes").map(|bytes| bytes as i64).or(by_status)?;
        u64::try_from(quota).ok().filter(|quota| (1..i64::MAX as u64).contains(quota))
    }

    pub(crate) fn version(&self) -> Option<String> {
        self.metrics()?.version()
    }

    pub(crate) fn is_etcd(&self) -> bool {
        self.version().is_some_and(|version| version.starts_with("etcd "))
    }

    /// The ids of the members for which the alarm `kind` (`NOSPACE` or `CORRUPT`) is raised, according to this member.
    pub(crate) fn alarmed(&self, kind: &str) -> Vec<u64> {
        let Some(status) = &self.answers.status else {
            let alarms = self.samples("etcd_debugging_server_alarms");
            let raised = alarms.filter(|alarm| alarm.value > 0.0 && alarm.label("alarm_type") == kind);
            return raised.map(|alarm| u64::from_str_radix(alarm.label("server_id"), 16).unwrap_or(0)).collect();
        };

        // An alarm appears among the errors as "memberID:7 alarm:NOSPACE". The `memberID` part is omitted if the id is
        // 0.
        let member = |error: &str| error.strip_prefix("memberID:")?.split(' ').next()?.parse().ok();
        let raised = status.errors.iter().filter(|error| error.contains(&format!("alarm:{kind}")));
        raised.map(|error| member(error).unwrap_or(0)).collect()
    }

    /// The ids of all members that this one knows, including its own. A member that is starting may know only itself.
    pub(crate) fn known_ids(&self) -> BTreeSet<u64> {
        let known = self.samples("etcd_network_known_peers").filter(|peer| peer.value > 0.0);
        known.filter_map(|peer| u64::from_str_radix(peer.label("Remote"), 16).ok()).collect()
    }

    /// Whether this member has a connection to another one; `None` without metrics.
    pub(crate) fn is_connected_to(&self, id: u64) -> Option<bool> {
        let remote = format!("{id:x}");
        let mut peers = self.metrics()?.samples("etcd_network_active_peers");
        Some(peers.any(|peer| peer.label("Remote") == remote && peer.value > 0.0))
    }

    /// How far the member's clock is ahead of this machine's; negative if it is behind. The member read its clock at
    /// some point during our request, so the offset is only known within a range. Returns the value in that range
    /// closest to zero.
    pub(crate) fn clock_offset_seconds(&self) -> Option<f64> {
        let (before, after) = self.scrape.as_ref().ok()?.span;
        let clock = self.metric("mechi_clock_seconds")?;
        Some(clock - clock.clamp(before, after.max(before)))
    }

    /// The member's own Unix time, or else this machine's.
    pub(crate) fn clock_seconds(&self) -> f64 {
        self.metric("mechi_clock_seconds").unwrap_or_else(now_seconds)
    }

    pub(crate) fn uptime_seconds(&self) -> Option<f64> {
        Some(self.clock_seconds() - self.metric("process_start_time_seconds")?)
    }

    /// Counts the WAL's fsyncs since the member started. Returns the number that took over 128 ms, and the total.
    pub(crate) fn fsync_counts(&self) -> Option<(u64, u64)> {
        let all = self.metric("etcd_disk_wal_fsync_duration_seconds_count")?;
        let mut buckets = self.samples("etcd_disk_wal_fsync_duration_seconds_bucket");
        let quick = buckets.find(|bucket| bucket.label("le") == "0.128")?.value;
        Some(((all - quick) as u64, all as u64))
    }
}

impl Read {
    fn of_error(error: Error) -> Self {
        let is_refusal = is_about_login(&error) || matches!(error.kind(), Kind::LearnerUnsupported | Kind::Corrupt);
        if is_refusal { Self::Refused(error) } else { Self::Failed(error) }
    }
}

pub(crate) fn is_about_login(error: &Error) -> bool {
    use Kind::{AuthFailed, InvalidAuthToken, OldAuthRevision, PermissionDenied, UserEmpty, UserNotFound};
    matches!(
        error.kind(),
        UserEmpty | UserNotFound | AuthFailed | InvalidAuthToken | OldAuthRevision | PermissionDenied
    )
}

/// Asks by HTTP and by gRPC at once. If HTTP shows that gRPC cannot succeed, it does not wait for gRPC's retries.
async fn query(client: &Client, time_limit: Duration) -> (Result<Scrape, Obstacle>, Answers) {
    let deadline = Instant::now() + time_limit;
    let endpoint = &client.endpoints()[0];
    let is_served = |scrape: &Scrape| scrape.report.as_ref().is_none_or(|report| report.state == State::Serving);

    let (scraping, asking) = (pin!(Scrape::take(client, time_limit)), pin!(ask(client, time_limit)));
    let (scrape, answers) = match select(scraping, asking).await {
        Either::Right((answers, scraping)) => (scraping.await, answers),
        Either::Left((Err(obstacle), _)) if obstacle.stops_calls() => return (Err(obstacle), Answers::default()),
        Either::Left((Ok(scrape), asking)) if !is_served(&scrape) => {
            // A member without a leader may still tell its status, and behind a load balancer another one may serve.
            return (Ok(scrape), timeout(time_limit / 4, asking).await.unwrap_or_default());
        }
        Either::Left((Err(Obstacle::Other(why)), mut asking)) => {
            if let Ok(answers) = timeout(PROBE_DELAY_MAX.min(time_limit / 4), &mut asking).await {
                (Err(Obstacle::Other(why)), answers)
            } else if let Some(scheme) = Obstacle::of_scheme(endpoint, deadline).await {
                return (Err(scheme), Answers::default());
            } else {
                (Err(Obstacle::Other(why)), asking.await)
            }
        }
        Either::Left((scrape, asking)) => (scrape, asking.await),
    };

    // The error of gRPC may contain a TLS alert that explains an unclear one of HTTP.
    let (Err(Obstacle::Other(_)), Read::Failed(error)) = (&scrape, &answers.read) else { return (scrape, answers) };
    match Obstacle::of_alert(&error.to_string()) {
        Some(alert) => (Err(alert), answers),
        None => (scrape, answers),
    }
}

async fn ask(client: &Client, time_limit: Duration) -> Answers {
    let began = Instant::now();

    // Make the first call on its own. Concurrent first calls would each log in.
    let status = match client.with_timeout(time_limit).status().await {
        Ok(status) => status,
        Err(error) => return Answers { read: Read::of_error(error), ..Answers::default() },
    };
    let round_trip = began.elapsed();

    let client = client.with_timeout(time_limit.saturating_sub(began.elapsed()).max(time_limit / 4));
    let read = async {
        if status.leader == 0 {
            return Read::Untried;
        }
        match client.get_with(Get::key("health")).await {
            // "Permission denied" also proves a quorum, since a member checks permissions only after the quorum has
            // confirmed the read.
            Err(error) if error.kind() != Kind::PermissionDenied => Read::of_error(error),
            _ => Read::Confirmed,
        }
    };
    let (read, list) = tokio::join!(read, client.member_list(false));

    let listed = list.map(|list| list.members).unwrap_or_default();
    let is_proxy = listed.iter().any(|member| member.id == 0);
    Answers { status: Some(status), round_trip, members: if is_proxy { Vec::new() } else { listed }, is_proxy, read }
}

async fn certificate_end(endpoint: &str, time_limit: Duration) -> Option<i64> {
    let (address, host) = address_and_host(endpoint);
    let secure = probe::secure(&address, &host, time_limit).await.ok()?;
    Some(Certificate::parse(&secure.certificate).ok()?.not_after)
}
