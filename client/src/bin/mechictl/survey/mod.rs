//! The evidence about a whole cluster. `doctor`, `migrate check`, `member versions`, `top` and the page all judge this
//! one survey, and `security status` its visits.
//!
//! In reading order: `urls`, `probe` and `obstacle` (why an endpoint does not answer), `metrics` and `scrape` (a
//! member's answer by HTTP), `visit` (all that one endpoint says), `surveyor` (visits all members), `details` (the
//! slower queries). This file has the questions that can be put to the result.

mod details;
pub(crate) mod metrics;
pub(crate) mod obstacle;
pub(crate) mod probe;
mod scrape;
mod surveyor;
pub(crate) mod urls;
pub(crate) mod visit;

pub(crate) use scrape::now_seconds;
pub(crate) use surveyor::{Surveyor, VISIT_SHARE};

use crate::quoting::shown;
use mechi_client::pb::Member;
use mechi_client::proto::mechi::v1::{RevisionsResponse, SpaceResponse};
use mechi_client::{Config, Error};
use mechi_pki::Certificate;
use mechi_report::{Peer, State};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use urls::is_client_of;
use visit::{Read, Visit};

pub(crate) struct Survey {
    pub(crate) config: Config,
    pub(crate) visits: Vec<Visit>,
    /// The members, sorted by name. Empty if no endpoint returned the member list, for example because the login
    /// failed.
    pub(crate) members: Vec<Member>,
    /// The ids of the members that have answered at each URL.
    pub(crate) reached_at: BTreeMap<String, BTreeSet<u64>>,
    /// The certificate in `--cert`.
    pub(crate) own_certificate: Option<Certificate>,
    /// The certificate in `--cacert` that expires last.
    pub(crate) trusted_ca: Option<Certificate>,
    /// The largest folders; `None` if no member was asked.
    pub(crate) space: Option<Result<SpaceResponse, Error>>,
    /// The revision and time of the last compaction; `None` if no member was asked.
    pub(crate) history: Option<Result<RevisionsResponse, Error>>,
}

impl Survey {
    fn new(config: Config, members: Vec<Member>) -> Self {
        let tls = config.tls.clone().unwrap_or_default();
        let own_chain = certificates(tls.identity_files.as_ref().map(|files| &*files.certificates));
        Self {
            config,
            visits: Vec::new(),
            members,
            reached_at: BTreeMap::new(),
            own_certificate: own_chain.into_iter().next(),
            trusted_ca: certificates(tls.ca_file.as_deref()).into_iter().max_by_key(|ca| ca.not_after),
            space: None,
            history: None,
        }
    }

    /// The ids of all members. Without the list of members, they come from the metrics.
    pub(crate) fn ids(&self) -> BTreeSet<u64> {
        if self.has_member_list() {
            return self.members.iter().map(|member| member.id).collect();
        }
        self.visits.iter().filter(|visit| visit.has_leader()).flat_map(Visit::known_ids).collect()
    }

    /// The members that vote. Mechi lists an added member as a voter at once, but gives it no vote before it has
    /// started, and so has told its name.
    pub(crate) fn voters(&self) -> Vec<&Member> {
        let is_etcd = self.visits.iter().any(Visit::is_etcd);
        self.members.iter().filter(|member| !member.is_learner && (is_etcd || !member.name.is_empty())).collect()
    }

    /// The visits to members that take over from etcd. They do not know their ids yet.
    pub(crate) fn taking_over(&self) -> Vec<&Visit> {
        self.visits.iter().filter(|visit| visit.state() == Some(State::Takeover)).collect()
    }

    /// The visit that has reached a member, also while it takes over.
    pub(crate) fn visit_to(&self, member: &Member) -> Option<&Visit> {
        let has_name = |visit: &&Visit| visit.report().is_some_and(|report| report.name == member.name);
        self.visit_of(member.id).or_else(|| self.taking_over().into_iter().find(has_name))
    }

    /// Says why a member does not serve this client, as a clause.
    pub(crate) fn why_not_serving(&self, member: &Member) -> String {
        let visit = self.visit_to(member).or_else(|| self.visits.iter().find(|it| is_client_of(&it.client, member)));
        match visit.filter(|visit| visit.id().is_none_or(|id| id == member.id)) {
            Some(visit) => visit.why_not_serving(),
            None => "it has no client URL that leads to it from here".to_owned(),
        }
    }

    /// How the other members see the member `id`.
    pub(crate) fn views_of(&self, id: u64) -> Vec<&Peer> {
        self.answering().into_iter().filter_map(|visit| visit.peer(id)).collect()
    }

    /// Returns the most complete visit that reached the member `id`. It matches by the id in the responses, since a URL
    /// may lead to another member than expected.
    pub(crate) fn visit_of(&self, id: u64) -> Option<&Visit> {
        let reached = self.visits.iter().filter(|visit| visit.id() == Some(id));
        reached.min_by_key(|visit| (visit.scrape.is_err(), visit.answers.status.is_none()))
    }

    /// Returns a visit to one of the member's client URLs at which no member answered.
    pub(crate) fn failed_visit_of(&self, member: &Member) -> Option<&Visit> {
        self.visits.iter().find(|visit| visit.obstacle().is_some() && is_client_of(&visit.client, member))
    }

    /// One visit for each member that has answered, sorted by the member's name.
    pub(crate) fn answering(&self) -> Vec<&Visit> {
        let mut ids: Vec<u64> = self.visits.iter().filter_map(Visit::id).collect();
        ids.sort_by_key(|id| (self.name(*id), *id));
        ids.dedup();
        ids.into_iter().filter_map(|id| self.visit_of(id)).collect()
    }

    pub(crate) fn has_member_list(&self) -> bool {
        !self.members.is_empty()
    }

    pub(crate) fn leader(&self) -> Option<&Visit> {
        self.answering().into_iter().filter(|visit| visit.is_leader()).max_by_key(|visit| visit.applied_index())
    }

    /// Whether a linearizable read has proven that there is a quorum. If a member refused our read, it is enough that
    /// this member knows a leader.
    pub(crate) fn has_quorum(&self) -> bool {
        self.visits.iter().any(|visit| match visit.answers.read {
            Read::Confirmed => true,
            Read::Refused(_) => visit.has_leader(),
            Read::Failed(_) | Read::Untried => false,
        })
    }

    /// Whether any answering member has a connection to the member `id`.
    pub(crate) fn is_connected(&self, id: u64) -> bool {
        self.visits.iter().any(|visit| visit.is_connected_to(id) == Some(true))
    }

    /// By how many applied entries the visited member lags behind the most advanced member.
    pub(crate) fn lag_of(&self, visit: &Visit) -> u64 {
        let newest = self.visits.iter().map(Visit::applied_index).max().unwrap_or(0);
        newest.saturating_sub(visit.applied_index())
    }

    /// A member's name for display. Falls back to what the member calls itself, to its endpoint, and to its id.
    pub(crate) fn name(&self, id: u64) -> String {
        match self.members.iter().find(|member| member.id == id && !member.name.is_empty()) {
            Some(member) => shown(member.name.as_bytes()),
            None => self.visit_of(id).map_or_else(|| format!("{id:x}"), own_name),
        }
    }

    /// The name of the member at an endpoint, whether or not it has answered. Falls back to the endpoint's URL.
    pub(crate) fn name_at(&self, visit: &Visit) -> String {
        let listed = self.members.iter().find(|member| is_client_of(&visit.client, member)).map(|member| member.id);
        visit.id().or(listed).map_or_else(|| own_name(visit), |id| self.name(id))
    }
}

fn own_name(visit: &Visit) -> String {
    visit.report().map_or_else(|| visit.url().to_owned(), |report| shown(report.name.as_bytes()))
}

/// Reads the certificates in a file. Errors are ignored, since creating the client has already checked the files that
/// it uses.
fn certificates(path: Option<&Path>) -> Vec<Certificate> {
    let bytes = path.and_then(|path| std::fs::read(path).ok()).unwrap_or_default();
    mechi_pki::file::certificates(&bytes).unwrap_or_default()
}
