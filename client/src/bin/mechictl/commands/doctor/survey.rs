//! The evidence about a whole cluster, collected within a fixed time.
//!
//! A *visit* queries one endpoint. A first round visits the configured endpoints, and a second round visits any further
//! members in the member lists that came back. Each round takes at most 45 % of the time. [`Survey::add_details`] uses
//! the remaining time for slower queries, which make the advice more specific.

use super::limits::{FSYNC_WINDOW, SPACE_ROWS_MAX};
use super::visit::{Read, Scrape, Visit};
use crate::commands::inspect::cluster::{clients_of, is_client_of};
use crate::limits::POLLED_ENDPOINTS_MAX;
use crate::quoting::shown;
use futures_util::future::join_all;
use mechi_client::pb::Member;
use mechi_client::proto::mechi::v1::inspect_request::Topic;
use mechi_client::proto::mechi::v1::{RevisionsResponse, SpaceRequest, SpaceResponse};
use mechi_client::{Client, Config, Error, Keys};
use mechi_pki::Certificate;
use std::path::Path;
use std::time::Duration;
use tokio::time::Instant;

pub(super) struct Survey {
    pub(super) config: Config,
    pub(super) visits: Vec<Visit>,
    /// The members, sorted by name. Empty if no endpoint returned the member list, for example because the login
    /// failed.
    pub(super) members: Vec<Member>,
    /// The certificate in `--cert`.
    pub(super) own_certificate: Option<Certificate>,
    /// The certificate in `--cacert` that expires last.
    pub(super) trusted_ca: Option<Certificate>,
    /// The largest folders; `None` if no member could be asked.
    pub(super) space: Option<Result<SpaceResponse, Error>>,
    /// The revision and time of the last compaction; `None` if no member could be asked.
    pub(super) history: Option<Result<RevisionsResponse, Error>>,
    deadline: Instant,
}

impl Survey {
    /// Visits all members within `time_max`. Fails if the configuration has an invalid endpoint or TLS file.
    pub(super) async fn take(mut config: Config, metrics_urls: &[&str], time_max: Duration) -> Result<Self, Error> {
        // Keep 5 % of the time in reserve. A visit may exceed its time limit by a quarter, so a limit of 36 % bounds
        // each round at 45 %.
        let deadline = Instant::now() + time_max.mul_f64(0.95);
        let visit_time_limit = time_max.mul_f64(0.36);

        // Let a dial time out before its visit does, so that we can tell an unreachable server from one that accepts
        // the connection and stays silent.
        config.dial_timeout = visit_time_limit.mul_f64(0.9);
        config.require_leader = false;
        let client = Client::lazy(config.clone())?;
        let metrics_clients = metrics_urls.iter().take(POLLED_ENDPOINTS_MAX).map(|url| client.at(url));
        let metrics_clients = metrics_clients.collect::<Result<Vec<_>, _>>()?;

        let tls = config.tls.clone().unwrap_or_default();
        let own_chain = certificates(tls.identity_files.as_ref().map(|files| &*files.certificates));
        let mut survey = Self {
            config,
            visits: Vec::new(),
            members: Vec::new(),
            own_certificate: own_chain.into_iter().next(),
            trusted_ca: certificates(tls.ca_file.as_deref()).into_iter().max_by_key(|ca| ca.not_after),
            space: None,
            history: None,
            deadline,
        };

        // The second round visits the members that the first round has discovered.
        let rounds = async {
            survey.visit_new_endpoints(&client, visit_time_limit).await;
            survey.visit_new_endpoints(&client, visit_time_limit).await;
        };
        let scrapes = join_all(metrics_clients.iter().map(|client| Scrape::take(client, visit_time_limit)));
        let ((), scrapes) = tokio::join!(rounds, scrapes);

        for scrape in scrapes.into_iter().flatten() {
            let id = scrape.metrics.member_id();
            if let Some(visit) = survey.visits.iter_mut().find(|visit| visit.id() == id) {
                visit.scrape = Ok(scrape);
            }
        }
        Ok(survey)
    }

    async fn visit_new_endpoints(&mut self, client: &Client, visit_time_limit: Duration) {
        let mut unseen = self.members.clone();
        unseen.retain(|member| self.visit_of(member.id).is_none());

        let mut clients = clients_of(client, &unseen, &[]);
        clients.retain(|client| self.visits.iter().all(|visit| visit.client.endpoints() != client.endpoints()));
        self.visits.extend(join_all(clients.into_iter().map(|client| Visit::make(client, visit_time_limit))).await);

        let listing = self.visits.iter().filter(|visit| !visit.answers.members.is_empty());
        if let Some(newest) = listing.max_by_key(|visit| visit.applied_index()) {
            self.members = newest.answers.members.clone();
            self.members.sort_by(|one, other| one.name.cmp(&other.name));
        }
    }

    /// Makes the slower queries: for the largest prefixes, the last compaction, and the present speed of disks that
    /// have had slow fsyncs.
    pub(super) async fn add_details(&mut self) {
        let time_left = self.deadline.saturating_duration_since(Instant::now());
        let serving = self.visits.iter().find(|visit| matches!(visit.answers.read, Read::Confirmed));
        let client = serving.map(|visit| visit.client.with_timeout(time_left));

        let query_store = async {
            let Some(client) = &client else { return (None, None) };
            let request = SpaceRequest { prefix: Default::default(), depth: 2, limit: SPACE_ROWS_MAX };
            let (space, history) =
                tokio::join!(client.inspect(Topic::Space(request)), client.revisions(Keys::one("health"), 0));
            (Some(space.map(|response| response.space.unwrap_or_default())), Some(history))
        };

        let suspects = self.visits.iter_mut().filter(|visit| visit.fsync_counts().is_some_and(|(slow, _)| slow > 0));
        let observe_fsyncs = async |visit: &mut Visit| {
            let window = FSYNC_WINDOW.min(time_left / 2);
            tokio::time::sleep(window).await;
            let scrape = Scrape::take(&visit.client, time_left - window).await;
            visit.later_metrics = scrape.ok().map(|scrape| scrape.metrics);
        };

        let ((space, history), _) = tokio::join!(query_store, join_all(suspects.map(observe_fsyncs)));
        self.space = space;
        self.history = history;
    }

    /// Returns the most complete visit that reached the member `id`. It matches by the id in the responses, since a URL
    /// may lead to another member than expected.
    pub(super) fn visit_of(&self, id: u64) -> Option<&Visit> {
        let reached = self.visits.iter().filter(|visit| visit.id() == Some(id));
        reached.min_by_key(|visit| (visit.answers.status.is_none(), visit.scrape.is_err()))
    }

    /// Returns a visit to one of the member's client URLs at which no member answered.
    pub(super) fn failed_visit_of(&self, member: &Member) -> Option<&Visit> {
        self.visits.iter().find(|visit| visit.obstacle().is_some() && is_client_of(&visit.client, member))
    }

    /// One visit for each member that has answered, sorted by the member's name.
    pub(super) fn answering(&self) -> Vec<&Visit> {
        let mut ids: Vec<u64> = self.visits.iter().filter_map(Visit::id).collect();
        ids.sort_by_key(|id| (self.name(*id), *id));
        ids.dedup();
        ids.into_iter().filter_map(|id| self.visit_of(id)).collect()
    }

    pub(super) fn has_member_list(&self) -> bool {
        !self.members.is_empty()
    }

    pub(super) fn leader(&self) -> Option<&Visit> {
        self.answering().into_iter().filter(|visit| visit.is_leader()).max_by_key(|visit| visit.applied_index())
    }

    /// Whether a linearizable read has proven that there is a quorum. If a member refused our read, it is enough that
    /// this member knows a leader.
    pub(super) fn has_quorum(&self) -> bool {
        self.visits.iter().any(|visit| match visit.answers.read {
            Read::Confirmed => true,
            Read::Refused(_) => visit.has_leader(),
            Read::Failed(_) => false,
        })
    }

    /// Whether any answering member has a connection to the member `id`.
    pub(super) fn is_connected(&self, id: u64) -> bool {
        self.visits.iter().any(|visit| visit.is_connected_to(id) == Some(true))
    }

    /// By how many applied entries the visited member lags behind the most advanced member.
    pub(super) fn lag_of(&self, visit: &Visit) -> u64 {
        let newest = self.visits.iter().map(Visit::applied_index).max().unwrap_or(0);
        newest.saturating_sub(visit.applied_index())
    }

    /// A member's name for display. Falls back to its endpoint, and then to its id.
    pub(super) fn name(&self, id: u64) -> String {
        match self.members.iter().find(|member| member.id == id && !member.name.is_empty()) {
            Some(member) => shown(member.name.as_bytes()),
            None => self.visit_of(id).map_or_else(|| format!("{id:x}"), |visit| visit.url().to_owned()),
        }
    }

    /// The name of the member at an endpoint, whether or not it has answered. Falls back to the endpoint's URL.
    pub(super) fn name_at(&self, visit: &Visit) -> String {
        let listed = self.members.iter().find(|member| is_client_of(&visit.client, member)).map(|member| member.id);
        visit.id().or(listed).map_or_else(|| visit.url().to_owned(), |id| self.name(id))
    }

    /// The name of the members' systemd unit, assuming that they were installed from Mechi's or etcd's packages.
    pub(super) fn systemd_unit(&self) -> &'static str {
        if self.visits.iter().any(Visit::is_etcd) { "etcd" } else { "mechi" }
    }
}

/// Reads the certificates in a file. Errors are ignored, since creating the client has already checked the files that
/// it uses.
fn certificates(path: Option<&Path>) -> Vec<Certificate> {
    let bytes = path.and_then(|path| std::fs::read(path).ok()).unwrap_or_default();
    mechi_pki::file::certificates(&bytes).unwrap_or_default()
}
