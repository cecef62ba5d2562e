//! Takes surveys, each within a fixed time.
//!
//! A first round visits the configured endpoints and the members that are known. A second round visits the members that
//! the first has discovered. An endpoint may also be a load balancer, at which each connection reaches another member.
//! So answers are joined by the id in them, never by their endpoint, and the second round asks such an endpoint again.

use super::Survey;
use super::scrape::Scrape;
use super::urls::{clients_of, is_at, is_client_of};
use super::visit::Visit;
use crate::limits::POLLED_ENDPOINTS_MAX;
use futures_util::future::join_all;
use mechi_client::pb::Member;
use mechi_client::{Client, Config, Error};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

/// A visit's share of the time of a survey. It may exceed its limit by a quarter, so two rounds take at most 90 %.
pub(crate) const VISIT_SHARE: f64 = 0.36;

/// The connections that show whether an endpoint leads to several members.
const FIRST_SAMPLES: usize = 4;

/// The further connections to such an endpoint, for each member. A random balancer hides one of three members from them
/// once in 5,000 surveys.
const SAMPLES_PER_MEMBER: usize = 8;

pub(crate) struct Surveyor {
    client: Client,
    /// The URLs that serve HTTP for members whose client URLs do not.
    metrics_clients: Vec<Client>,
    visit_time_limit: Duration,
    /// What the last survey has found, so that a view goes on if the configured endpoints are lost.
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    members: Vec<Member>,
    clients: Vec<Client>,
}

impl Surveyor {
    /// Prepares surveys that take at most `time_max`. Fails if an endpoint or a TLS file is invalid.
    pub(crate) fn new(mut config: Config, metrics_urls: &[&str], time_max: Duration) -> Result<Self, Error> {
        let visit_time_limit = time_max.mul_f64(VISIT_SHARE);

        // Let a dial time out before its visit does, so that we can tell an unreachable server from one that accepts
        // the connection and stays silent.
        config.dial_timeout = visit_time_limit.mul_f64(0.9);
        config.require_leader = false;
        let client = Client::lazy(config)?;

        let metrics_clients = metrics_urls.iter().take(POLLED_ENDPOINTS_MAX).map(|url| client.at(url));
        let metrics_clients = metrics_clients.collect::<Result<_, _>>()?;
        Ok(Self { client, metrics_clients, visit_time_limit, known: Mutex::default() })
    }

    /// The time that one member gets to answer.
    pub(crate) fn visit_time_limit(&self) -> Duration {
        self.visit_time_limit
    }

    /// The addresses of its connections by gRPC.
    pub(crate) fn local_addresses(&self) -> Vec<SocketAddr> {
        self.known.lock().clients.iter().flat_map(Client::local_addresses).collect()
    }

    pub(crate) async fn survey(&self) -> Survey {
        let members = self.known.lock().members.clone();
        let mut survey = Survey::new(self.client.config().clone(), members.clone());

        let scrapes = join_all(self.metrics_clients.iter().map(|client| Scrape::take(client, self.visit_time_limit)));
        let (visits, scrapes) = tokio::join!(self.visit(&survey, &members), scrapes);
        survey.add(visits, self.metrics_clients.iter().cloned().zip(scrapes).filter_map(answered));

        let mut unseen = survey.members.clone();
        unseen.retain(|member| survey.visit_of(member.id).is_none_or(|visit| !is_whole(visit)));
        let samples = join_all(survey.shared_endpoints().into_iter().map(|client| self.sample(&survey, client)));
        let (visits, samples) = tokio::join!(self.visit(&survey, &unseen), samples);
        survey.add(visits, samples.into_iter().flatten());

        survey.forget_detours();
        let mut known = self.known.lock();
        known.clients = clients_of(&self.client, &survey.members, &known.clients);
        known.members.clone_from(&survey.members);
        survey
    }

    /// Visits the configured endpoints and the URLs of `members`, except those that `survey` has.
    async fn visit(&self, survey: &Survey, members: &[Member]) -> Vec<Visit> {
        let mut clients = {
            let mut known = self.known.lock();
            let clients = clients_of(&self.client, members, &known.clients);
            known.clients.retain(|old| clients.iter().all(|client| client.endpoints() != old.endpoints()));
            known.clients.extend(clients.iter().cloned());
            clients
        };

        clients.retain(|client| survey.visits.iter().all(|visit| visit.client.endpoints() != client.endpoints()));
        join_all(clients.into_iter().map(|client| Visit::make(client, self.visit_time_limit))).await
    }

    /// Asks an endpoint on several connections, to reach the running members that have not reported yet.
    async fn sample(&self, survey: &Survey, client: Client) -> Vec<(Client, Scrape)> {
        let deadline = Instant::now() + self.visit_time_limit;
        let take = async |count: usize| {
            let time_left = deadline.saturating_duration_since(Instant::now());
            let scrapes = join_all((0..count).map(|_| Scrape::take(&client, time_left))).await;
            Vec::from_iter(scrapes.into_iter().flatten().map(|scrape| (client.clone(), scrape)))
        };

        let lacks_scrape = |id: &u64| survey.visit_of(*id).map_or(survey.is_connected(*id), |it| it.scrape.is_err());
        let wanted: BTreeSet<u64> = survey.ids().into_iter().filter(lacks_scrape).collect();
        if wanted.is_empty() {
            return Vec::new();
        }

        let mut samples = take(FIRST_SAMPLES).await;
        let mut reached = survey.reached_at.get(&client.endpoints()[0]).cloned().unwrap_or_default();
        let sampled = BTreeSet::from_iter(samples.iter().filter_map(|(_, scrape)| scrape.metrics.member_id()));
        reached.extend(&sampled);

        if reached.len() > 1 && !wanted.is_subset(&sampled) {
            samples.extend(take((SAMPLES_PER_MEMBER * survey.ids().len()).min(POLLED_ENDPOINTS_MAX)).await);
        }
        samples
    }
}

fn answered<E>((client, scrape): (Client, Result<Scrape, E>)) -> Option<(Client, Scrape)> {
    Some((client, scrape.ok()?))
}

fn is_whole(visit: &Visit) -> bool {
    visit.answers.status.is_some() && visit.scrape.is_ok()
}

impl Survey {
    /// Adds a round's visits and loose scrapes. Each scrape ends up with the answers of its own member.
    fn add(&mut self, mut visits: Vec<Visit>, scrapes: impl Iterator<Item = (Client, Scrape)>) {
        let mut loose: Vec<(Client, Scrape)> = scrapes.collect();
        for visit in &mut visits {
            loose.extend(visit.split().map(|scrape| (visit.client.clone(), scrape)));
            self.reached_at.entry(visit.url().to_owned()).or_default().extend(visit.id());
        }
        self.visits.extend(visits);

        for (client, scrape) in loose {
            let id = scrape.metrics.member_id();
            self.reached_at.entry(client.endpoints()[0].clone()).or_default().extend(id);

            let is_own = |visit: &Visit| id.is_some() && visit.id() == id;
            if self.visits.iter().any(|visit| is_own(visit) && visit.scrape.is_ok()) {
                continue;
            }
            match self.visits.iter_mut().find(|visit| is_own(visit)) {
                Some(visit) => visit.scrape = Ok(scrape),
                None => self.visits.push(Visit::of_scrape(client, scrape)),
            }
        }

        let lists = self.visits.iter().map(|visit| (visit.applied_index(), visit.members()));
        if let Some((_, newest)) = lists.filter(|(_, list)| !list.is_empty()).max_by_key(|(applied, _)| *applied) {
            self.members = newest;
            self.members.sort_by(|one, other| one.name.cmp(&other.name));
        }
    }

    /// The endpoints that have answered, and are not the URL of exactly one member.
    fn shared_endpoints(&self) -> Vec<Client> {
        let mut clients: Vec<Client> = Vec::new();
        for visit in self.visits.iter().filter(|visit| visit.id().is_some() && self.is_configured(visit)) {
            let owners = self.members.iter().filter(|member| is_client_of(&visit.client, member)).count();
            if owners != 1 && clients.iter().all(|client| !is_at(client, visit.url())) {
                clients.push(visit.client.clone());
            }
        }
        clients
    }

    /// Forgets the failed visits to the URLs of members that have answered elsewhere. This client does not use them.
    fn forget_detours(&mut self) {
        let is_detour = |visit: &Visit| {
            let mut owners = self.members.iter().filter(|member| is_client_of(&visit.client, member));
            let has_answered = owners.any(|member| self.visit_of(member.id).is_some());
            visit.obstacle().is_some() && has_answered && !self.is_configured(visit)
        };
        let mut detours = Vec::from_iter(self.visits.iter().map(is_detour)).into_iter();
        self.visits.retain(|_| detours.next() == Some(false));
    }

    /// Whether a visit was to one of `--endpoints`.
    pub(crate) fn is_configured(&self, visit: &Visit) -> bool {
        self.config.endpoints.iter().any(|url| is_at(&visit.client, url))
    }
}
