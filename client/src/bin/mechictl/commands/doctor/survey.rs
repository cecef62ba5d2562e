//! The evidence about a whole cluster, collected within a fixed time.
//!
//! The first round visits the configured endpoints, and the second the members that those have named. Each takes at
//! most 45 % of the time. The details get the rest; no finding is missed without them, but its advice is vaguer.

use super::limits::{FSYNC_WINDOW, SPACE_ROWS_MAX};
use super::visit::{Read, Scrape, Visit};
use crate::commands::inspect::cluster::{clients_of, is_of};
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
    /// By name. It is empty if no member has listed them, as when the login fails.
    pub(super) members: Vec<Member>,
    /// The certificate in `--cert`.
    pub(super) own_certificate: Option<Certificate>,
    /// The certificate in `--cacert` that expires last.
    pub(super) trusted_ca: Option<Certificate>,
    /// The largest folders. This and the next are `None` if no member could be asked.
    pub(super) space: Option<Result<SpaceResponse, Error>>,
    /// The last compaction with its time.
    pub(super) history: Option<Result<RevisionsResponse, Error>>,
    deadline: Instant,
}

impl Survey {
    /// - Errors: an endpoint or a file of the configuration is invalid.
    pub(super) async fn take(mut config: Config, metrics_urls: &[&str], time_max: Duration) -> Result<Self, Error> {
        let deadline = Instant::now() + time_max.mul_f64(0.95);
        let patience = time_max.mul_f64(0.36);

        // Shorter than a visit, so that a connection that does not come about differs from a silent server.
        config.dial_timeout = patience.mul_f64(0.9);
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

        let rounds = async {
            survey.visit_new_endpoints(&client, patience).await;
            survey.visit_new_endpoints(&client, patience).await;
        };
        let scrapes = join_all(metrics_clients.iter().map(|client| Scrape::take(client, patience)));
        let ((), scrapes) = tokio::join!(rounds, scrapes);

        for scrape in scrapes.into_iter().flatten() {
            let id = scrape.metrics.member_id();
            if let Some(visit) = survey.visits.iter_mut().find(|visit| visit.id() == id) {
                visit.scrape = Ok(scrape);
            }
        }
        Ok(survey)
    }

    async fn visit_new_endpoints(&mut self, client: &Client, patience: Duration) {
        let mut unseen = self.members.clone();
        unseen.retain(|member| self.visit_of(member.id).is_none());

        let mut clients = clients_of(client, &unseen, &[]);
        clients.retain(|client| self.visits.iter().all(|visit| visit.client.endpoints() != client.endpoints()));
        self.visits.extend(join_all(clients.into_iter().map(|client| Visit::make(client, patience))).await);

        let listing = self.visits.iter().filter(|visit| !visit.answers.members.is_empty());
        if let Some(newest) = listing.max_by_key(|visit| visit.applied_index()) {
            self.members = newest.answers.members.clone();
            self.members.sort_by(|one, other| one.name.cmp(&other.name));
        }
    }

    /// Asks for what takes longer: the largest prefixes, the history, and the present speed of suspect disks.
    pub(super) async fn add_details(&mut self) {
        let left = self.deadline.saturating_duration_since(Instant::now());
        let serving = self.visits.iter().find(|visit| matches!(visit.answers.read, Read::Confirmed));
        let client = serving.map(|visit| visit.client.with_timeout(left));

        let store = async {
            let Some(client) = &client else { return (None, None) };
            let request = SpaceRequest { prefix: Default::default(), depth: 2, limit: SPACE_ROWS_MAX };
            let (space, history) =
                tokio::join!(client.inspect(Topic::Space(request)), client.revisions(Keys::one("health"), 0));
            (Some(space.map(|response| response.space.unwrap_or_default())), Some(history))
        };

        let suspects = self.visits.iter_mut().filter(|visit| visit.fsync_counts().is_some_and(|(slow, _)| slow > 0));
        let observe_fsyncs = async |visit: &mut Visit| {
            let window = FSYNC_WINDOW.min(left / 2);
            tokio::time::sleep(window).await;
            let scrape = Scrape::take(&visit.client, left - window).await;
            visit.later_metrics = scrape.ok().map(|scrape| scrape.metrics);
        };

        let ((space, history), _) = tokio::join!(store, join_all(suspects.map(observe_fsyncs)));
        self.space = space;
        self.history = history;
    }

    /// The visit that has reached a member. Only the id in a response tells where an endpoint has led.
    pub(super) fn visit_of(&self, id: u64) -> Option<&Visit> {
        let reached = self.visits.iter().filter(|visit| visit.id() == Some(id));
        reached.min_by_key(|visit| (visit.answers.status.is_none(), visit.scrape.is_err()))
    }

    /// The visit at a member's own client URL that has reached no member.
    pub(super) fn failed_visit_of(&self, member: &Member) -> Option<&Visit> {
        self.visits.iter().find(|visit| visit.obstacle().is_some() && is_of(&visit.client, member))
    }

    /// One visit for each member that has answered, by name.
    pub(super) fn answering(&self) -> Vec<&Visit> {
        let mut ids: Vec<u64> = self.visits.iter().filter_map(Visit::id).collect();
        ids.sort_by_key(|id| (self.name(*id), *id));
        ids.dedup();
        ids.into_iter().filter_map(|id| self.visit_of(id)).collect()
    }

    pub(super) fn leader(&self) -> Option<&Visit> {
        self.answering().into_iter().filter(|visit| visit.is_leader()).max_by_key(|visit| visit.applied_index())
    }

    /// Whether a read has proven the quorum. A client that may not read can only ask for the leader.
    pub(super) fn has_quorum(&self) -> bool {
        self.visits.iter().any(|visit| match visit.answers.read {
            Read::Confirmed => true,
            Read::Refused(_) => visit.has_leader(),
            Read::Failed(_) => false,
        })
    }

    /// Whether any answering member has a connection to this one.
    pub(super) fn is_connected(&self, id: u64) -> bool {
        self.visits.iter().any(|visit| visit.is_connected_to(id) == Some(true))
    }

    /// The entries that a member has applied less than the most advanced one.
    pub(super) fn lag_of(&self, visit: &Visit) -> u64 {
        let newest = self.visits.iter().map(Visit::applied_index).max().unwrap_or(0);
        newest.saturating_sub(visit.applied_index())
    }

    /// A member's name; without one its endpoint, or else its id.
    pub(super) fn name(&self, id: u64) -> String {
        match self.members.iter().find(|member| member.id == id && !member.name.is_empty()) {
            Some(member) => shown(member.name.as_bytes()),
            None => self.visit_of(id).map_or_else(|| format!("{id:x}"), |visit| visit.url().to_owned()),
        }
    }

    /// The name of the member at an endpoint, whether or not it has answered; else the endpoint.
    pub(super) fn name_at(&self, visit: &Visit) -> String {
        let listed = self.members.iter().find(|member| is_of(&visit.client, member)).map(|member| member.id);
        visit.id().or(listed).map_or_else(|| visit.url().to_owned(), |id| self.name(id))
    }

    /// The name of the systemd unit, as the packages of Mechi and etcd have it.
    pub(super) fn unit(&self) -> &'static str {
        if self.visits.iter().any(Visit::is_etcd) { "etcd" } else { "mechi" }
    }
}

/// The certificates in a file that the client has read before.
fn certificates(path: Option<&Path>) -> Vec<Certificate> {
    let bytes = path.and_then(|path| std::fs::read(path).ok()).unwrap_or_default();
    mechi_pki::file::certificates(&bytes).unwrap_or_default()
}
