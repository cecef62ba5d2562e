//! What one endpoint says about its member, by gRPC and at `/metrics`.
//!
//! Either source may be missing: a login needs a quorum, and a port may serve only gRPC. The methods of [`Visit`] take
//! each figure from the source that has it.

use super::obstacle::{Obstacle, is_secure};
use crate::commands::security::endpoint::address_and_host;
use crate::commands::security::probe;
use crate::limits::METRICS_BYTES_MAX;
use crate::metrics::{Metrics, Sample};
use futures_util::future::{Either, select};
use mechi_client::pb::{Member, StatusResponse};
use mechi_client::{Client, Error, Get, Kind};
use mechi_pki::Certificate;
use std::collections::BTreeSet;
use std::pin::pin;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::time::{Instant, timeout};

pub(super) struct Visit {
    pub(super) client: Client,
    pub(super) answers: Answers,
    pub(super) scrape: Result<Scrape, Obstacle>,
    /// The Unix time at which the certificate presented on this port expires. Set only if the metrics do not report it.
    pub(super) certificate_end: Option<i64>,
    /// A second reading of the metrics, taken to measure the present duration of fsyncs.
    pub(super) later_metrics: Option<Metrics>,
}

/// The responses by gRPC.
pub(super) struct Answers {
    pub(super) status: Option<StatusResponse>,
    pub(super) members: Vec<Member>,
    pub(super) read: Read,
}

/// The outcome of a linearizable read, which only a member with a quorum can serve.
pub(super) enum Read {
    Confirmed,
    /// The member refuses this client or all reads, which says nothing about the quorum.
    Refused(Error),
    /// The read timed out or failed, or the member has no leader. Holds the error if a call was made.
    Failed(Option<Error>),
}

/// One reading of a member's `/metrics`.
pub(super) struct Scrape {
    pub(super) metrics: Metrics,
    /// This machine's Unix time before the request and after the response.
    pub(super) span: (f64, f64),
}

/// This machine's Unix time.
pub(super) fn now_seconds() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

impl Visit {
    /// Queries the client's only endpoint. Takes at most 1.25 times `time_limit`.
    pub(super) async fn make(client: Client, time_limit: Duration) -> Self {
        let began = Instant::now();

        // Query HTTP and gRPC concurrently. If HTTP finds an obstacle that also blocks gRPC, do not wait for gRPC's
        // retries.
        let (mut scrape, answers) =
            match select(pin!(Scrape::take(&client, time_limit)), pin!(ask(&client, time_limit))).await {
                Either::Left((Err(obstacle), _)) if obstacle.stops_calls() => (Err(obstacle), Answers::failed(None)),
                Either::Left((scrape, asking)) => (scrape, asking.await),
                Either::Right((answers, scraping)) => (scraping.await, answers),
            };

        // If the HTTP error is unclassified, the gRPC error may still contain a TLS alert that explains it.
        if let (Err(Obstacle::Other(_)), Read::Failed(Some(error))) = (&scrape, &answers.read)
            && let Some(alert) = Obstacle::of_alert(&error.to_string())
        {
            scrape = Err(alert);
        }

        let mut visit = Self { client, answers, scrape, certificate_end: None, later_metrics: None };
        let lacks_expiry = visit.samples("mechi_certificate_expiration_timestamp_seconds").next().is_none();
        if visit.id().is_some() && is_secure(visit.url()) && lacks_expiry {
            let left = time_limit.saturating_sub(began.elapsed());
            visit.certificate_end = timeout(left, certificate_end(visit.url(), left)).await.ok().flatten();
        }
        visit
    }

    pub(super) fn url(&self) -> &str {
        &self.client.endpoints()[0]
    }

    /// The id of the member that has answered.
    pub(super) fn id(&self) -> Option<u64> {
        let by_status = self.answers.status.as_ref().and_then(|status| status.header).map(|header| header.member_id);
        by_status.or_else(|| self.metrics()?.member_id())
    }

    /// Why no member has answered.
    pub(super) fn obstacle(&self) -> Option<&Obstacle> {
        let is_refused = matches!(self.answers.read, Read::Refused(_));
        self.scrape.as_ref().err().filter(|_| self.answers.status.is_none() && !is_refused)
    }

    pub(super) fn metrics(&self) -> Option<&Metrics> {
        self.scrape.as_ref().ok().map(|scrape| &scrape.metrics)
    }

    pub(super) fn metric(&self, name: &str) -> Option<f64> {
        self.metrics()?.value(name)
    }

    pub(super) fn samples<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Sample> {
        self.metrics().into_iter().flat_map(move |metrics| metrics.samples(name))
    }

    /// A figure from the status, or else from a metric; 0 if both are missing.
    fn figure(&self, of_status: impl Fn(&StatusResponse) -> u64, metric: &str) -> u64 {
        let by_status = self.answers.status.as_ref().map(of_status);
        by_status.unwrap_or_else(|| self.metric(metric).unwrap_or(0.0) as u64)
    }

    pub(super) fn has_leader(&self) -> bool {
        self.figure(|status| status.leader, "etcd_server_has_leader") != 0
    }

    pub(super) fn is_leader(&self) -> bool {
        self.figure(|status| u64::from(Some(status.leader) == self.id()), "etcd_server_is_leader") != 0
    }

    pub(super) fn is_learner(&self) -> bool {
        self.figure(|status| status.is_learner.into(), "etcd_server_is_learner") != 0
    }

    pub(super) fn is_stepped_out(&self) -> bool {
        self.metric("mechi_stepped_out").is_some_and(|value| value > 0.0)
    }

    pub(super) fn applied_index(&self) -> u64 {
        self.figure(|status| status.raft_applied_index, "etcd_server_proposals_applied_total")
    }

    pub(super) fn revision(&self) -> u64 {
        let of_status = |status: &StatusResponse| status.header.unwrap_or_default().revision.unsigned_abs();
        self.figure(of_status, "etcd_debugging_mvcc_current_revision")
    }

    pub(super) fn compact_revision(&self) -> Option<u64> {
        self.metric("etcd_debugging_mvcc_compact_revision").map(|revision| revision as u64)
    }

    /// The bytes that count against the quota. etcd counts its whole file, including free pages.
    pub(super) fn used_bytes(&self) -> u64 {
        if self.is_etcd() {
            self.figure(|status| status.db_size.unsigned_abs(), "etcd_mvcc_db_total_size_in_bytes")
        } else {
            self.live_bytes()
        }
    }

    /// The bytes of all revisions that are not compacted.
    pub(super) fn live_bytes(&self) -> u64 {
        self.figure(|status| status.db_size_in_use.unsigned_abs(), "etcd_mvcc_db_total_size_in_use_in_bytes")
    }

    /// `None` if there is no quota, or it is unknown.
    pub(super) fn quota_bytes(&self) -> Option<u64> {
        let by_status = self.answers.status.as_ref().map(|status| status.db_size_quota);
        let quota = self.metric("etcd_server_quota_backend_bytes").map(|bytes| bytes as i64).or(by_status)?;
        u64::try_from(quota).ok().filter(|quota| (1..i64::MAX as u64).contains(quota))
    }

    pub(super) fn version(&self) -> Option<String> {
        self.metrics()?.version()
    }

    pub(super) fn is_etcd(&self) -> bool {
        self.version().is_some_and(|version| version.starts_with("etcd "))
    }

    /// The ids of the members for which the alarm `kind` (`NOSPACE` or `CORRUPT`) is raised, according to this member.
    pub(super) fn alarmed(&self, kind: &str) -> Vec<u64> {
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
    pub(super) fn known_ids(&self) -> BTreeSet<u64> {
        let known = self.samples("etcd_network_known_peers").filter(|peer| peer.value > 0.0);
        known.filter_map(|peer| u64::from_str_radix(peer.label("Remote"), 16).ok()).collect()
    }

    /// Whether this member has a connection to another one; `None` without metrics.
    pub(super) fn is_connected_to(&self, id: u64) -> Option<bool> {
        let remote = format!("{id:x}");
        let mut peers = self.metrics()?.samples("etcd_network_active_peers");
        Some(peers.any(|peer| peer.label("Remote") == remote && peer.value > 0.0))
    }

    /// How far the member's clock is ahead of this machine's; negative if it is behind. The member read its clock at
    /// some point during our request, so the offset is only known within a range. Returns the value in that range
    /// closest to zero.
    pub(super) fn clock_offset_seconds(&self) -> Option<f64> {
        let (before, after) = self.scrape.as_ref().ok()?.span;
        let clock = self.metric("mechi_clock_seconds")?;
        Some(clock - clock.clamp(before, after.max(before)))
    }

    /// The member's own Unix time, or else this machine's.
    pub(super) fn clock_seconds(&self) -> f64 {
        self.metric("mechi_clock_seconds").unwrap_or_else(now_seconds)
    }

    pub(super) fn uptime_seconds(&self) -> Option<f64> {
        Some(self.clock_seconds() - self.metric("process_start_time_seconds")?)
    }

    /// Counts the WAL's fsyncs since the member started. Returns the number that took over 128 ms, and the total.
    pub(super) fn fsync_counts(&self) -> Option<(u64, u64)> {
        let all = self.metric("etcd_disk_wal_fsync_duration_seconds_count")?;
        let mut buckets = self.samples("etcd_disk_wal_fsync_duration_seconds_bucket");
        let quick = buckets.find(|bucket| bucket.label("le") == "0.128")?.value;
        Some(((all - quick) as u64, all as u64))
    }
}

impl Answers {
    fn failed(error: Option<Error>) -> Self {
        Self { status: None, members: Vec::new(), read: error.map_or(Read::Failed(None), Read::of_error) }
    }
}

impl Read {
    fn of_error(error: Error) -> Self {
        let is_refusal = is_about_login(&error) || matches!(error.kind(), Kind::LearnerUnsupported | Kind::Corrupt);
        if is_refusal { Self::Refused(error) } else { Self::Failed(Some(error)) }
    }
}

pub(super) fn is_about_login(error: &Error) -> bool {
    use Kind::{AuthFailed, InvalidAuthToken, OldAuthRevision, PermissionDenied, UserEmpty, UserNotFound};
    matches!(
        error.kind(),
        UserEmpty | UserNotFound | AuthFailed | InvalidAuthToken | OldAuthRevision | PermissionDenied
    )
}

async fn ask(client: &Client, time_limit: Duration) -> Answers {
    let began = Instant::now();

    // Make the first call on its own. Concurrent first calls would each log in.
    let status = match client.with_timeout(time_limit).status().await {
        Ok(status) => status,
        Err(error) => return Answers::failed(Some(error)),
    };

    let client = client.with_timeout(time_limit.saturating_sub(began.elapsed()).max(time_limit / 4));
    let read = async {
        if status.leader == 0 {
            return Read::Failed(None);
        }
        match client.get_with(Get::key("health")).await {
            // "Permission denied" also proves a quorum, since a member checks permissions only after the quorum has
            // confirmed the read.
            Err(error) if error.kind() != Kind::PermissionDenied => Read::of_error(error),
            _ => Read::Confirmed,
        }
    };
    let (read, list) = tokio::join!(read, client.member_list(false));
    Answers { status: Some(status), members: list.map(|list| list.members).unwrap_or_default(), read }
}

impl Scrape {
    /// Reads the metrics in a single attempt. Its error identifies the obstacle better than the error of a gRPC call,
    /// which retries until it times out.
    pub(super) async fn take(client: &Client, time_limit: Duration) -> Result<Self, Obstacle> {
        let endpoint = &client.endpoints()[0];
        let began = Instant::now();
        let before = now_seconds();

        let read = async { (timeout(time_limit, client.metrics(METRICS_BYTES_MAX)).await, now_seconds()) };
        let ((text, after), name_obstacle) = tokio::join!(read, Obstacle::of_name(endpoint, time_limit));

        let obstacle = match text {
            Ok(Ok(text)) => {
                let metrics = Metrics::parse(&text);
                if metrics.member_id().is_some() {
                    return Ok(Self { metrics, span: (before, after) });
                }
                Obstacle::Other("its /metrics name no member".to_owned())
            }
            Ok(Err(error)) => name_obstacle.unwrap_or_else(|| Obstacle::of(&*error)),
            Err(_) => name_obstacle.unwrap_or(Obstacle::Silent),
        };
        if !matches!(obstacle, Obstacle::Other(_)) {
            return Err(obstacle);
        }

        let time_left = time_limit.saturating_sub(began.elapsed());
        let scheme_obstacle = timeout(time_left, Obstacle::of_scheme(endpoint, time_left / 2)).await;
        Err(scheme_obstacle.ok().flatten().unwrap_or(obstacle))
    }
}

async fn certificate_end(endpoint: &str, time_limit: Duration) -> Option<i64> {
    let (address, host) = address_and_host(endpoint);
    let secure = probe::secure(&address, &host, time_limit).await.ok()?;
    Some(Certificate::parse(&secure.certificate).ok()?.not_after)
}
