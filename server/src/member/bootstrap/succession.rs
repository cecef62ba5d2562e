//! Prevents two clusters from serving at the same time when one was created from the data of the other.
//!
//! A recovery, a restore or an import begins a new cluster, the *successor* of the one that its data came from. If both
//! serve, their clients write to two histories. So a running successor calls the members of its *predecessors* and
//! tells them to stop (`peer/fence.rs`). This module chooses the addresses to call.
//!
//! This module also guards the start, so that a mistaken restore does not stop a healthy cluster. A member refuses to
//! start if it finds:
//!
//! - a *namesake*: a cluster with the same id that was founded separately;
//! - a *sibling*: another successor of the same predecessor;
//! - before its cluster's first quorum, a predecessor that serves or may serve.

use super::{Bootstrap, RETRY_INTERVAL, WARNING_INTERVAL, advice, claims};
use crate::config::Config;
use crate::config::urls::Url;
use crate::limits::{FENCE_CALLS_PERIOD, INCOMING_PEER_WAIT};
use crate::member::peer_probe::{self, Census, Found, Reply, listed_urls};
use crate::peer::Fence;
use crate::peer::hello::CallingPeer;
use crate::tls::Tls;
use anyhow::{Result, bail, ensure};
use mechi_core::apply::state::State;
use mechi_core::types::MemberId;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::Predecessor;
use tokio::time::{Instant, sleep};

/// Returns the fence: the clusters that this cluster has replaced, and the addresses to call in order to stop their
/// members. Returns `None` if this cluster has no predecessor. `founders` comes from [`Bootstrap::known_founders`].
pub(crate) fn fence(state: &State, founders: &[pb::Member]) -> Option<Fence> {
    let newest = state.predecessors.last()?;

    let current_urls: Vec<Url> = state.members.values().flat_map(listed_urls).collect();
    let founder_urls: Vec<Url> = founders.iter().flat_map(listed_urls).collect();

    let mut called: Vec<&Predecessor> = state.predecessors.iter().filter(|old| is_recent_recovery(old)).collect();

    // An imported cluster replaces its source only if it was founded at one of the source's addresses. Later members
    // are ignored, and so is the founder of a later recovery: an independent copy may reuse an address that its source
    // has given up, and must not stop the source then.
    if newest.is_imported && had_any_url(newest, &founder_urls) {
        called.push(newest);
    }

    let mut addresses = Vec::new();
    for old in called {
        for (member, urls) in members_with_free_urls(old, &current_urls) {
            addresses.extend(urls.into_iter().map(|url| (MemberId(member.id), url)));
        }
    }
    Some(Fence { clusters: state.fenced_clusters(), members: state.members.len(), addresses })
}

/// Whether a recovery replaced this predecessor so recently that its addresses are still called.
fn is_recent_recovery(predecessor: &Predecessor) -> bool {
    let age_ms = jiff::Timestamp::now().as_millisecond().abs_diff(predecessor.recovered_ms);
    !predecessor.is_imported && u128::from(age_ms) < FENCE_CALLS_PERIOD.as_millis()
}

/// Whether a member of the predecessor had one of `urls`.
fn had_any_url(predecessor: &Predecessor, urls: &[Url]) -> bool {
    predecessor.members.iter().flat_map(listed_urls).any(|url| urls.contains(&url))
}

/// Returns the predecessor's members, each with its URLs except those that are `taken` by the new cluster.
fn members_with_free_urls<'a>(predecessor: &'a Predecessor, taken: &[Url]) -> Vec<(&'a pb::Member, Vec<Url>)> {
    let free = |member| listed_urls(member).into_iter().filter(|url| !taken.contains(url)).collect();
    predecessor.members.iter().map(|member| (member, free(member))).collect()
}

/// Whether this is the only member of a successor that has not served yet.
fn is_lone_successor(state: &State) -> bool {
    !state.predecessors.is_empty() && state.is_unproven() && state.members.len() == 1
}

impl Bootstrap {
    /// At the first start of a restored member, waits for an answer of each member that is to join it, and then until
    /// its cluster has displaced the predecessor.
    ///
    /// # Errors
    ///
    /// One of them was restored separately, or the predecessor may serve at addresses that this cluster does not use.
    pub(super) async fn await_joiners(&self, config: &Config, tls: Option<&Tls>, state: &State) -> Result<()> {
        let mut silent = claims::missing_from_restore(config, self.identity.member_id, state);
        let mut warned_at = Instant::now();
        loop {
            let targets: Vec<_> = silent.iter().map(|member| (member, listed_urls(member))).collect();
            let replies = peer_probe::survey(targets, config, tls).await;
            for reply in &replies {
                self.refuse_sibling(config, state, reply)?;
            }

            let is_settled = |reply: &&Reply| !matches!(reply.found, Found::Failed(_)) || reply.is_assumed_lost(config);
            silent.retain(|member| !replies.iter().filter(is_settled).any(|reply| reply.name == member.name));
            if silent.is_empty() {
                return self.await_displacement(config, tls, state).await;
            }

            if warned_at.elapsed() >= WARNING_INTERVAL {
                warned_at = Instant::now();
                let failed = || replies.iter().filter(|reply| !is_settled(reply));
                let waits_for = format!(
                    "an answer of every member of --initial-cluster, since one of them may have been restored, too. \
                     Only if you know that these were not, start with {}",
                    peer_probe::override_flag(config, failed())
                );
                tracing::warn!(waits_for, replies = peer_probe::describe(failed()), "clients are not served yet");
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// At the first start of a cluster that was restored at its predecessor's addresses, waits until the old members
    /// that may run are no majority.
    ///
    /// Listing an old address does not stop the old member there. If that machine was not restored, its member may be
    /// part of the old quorum, while this cluster has a quorum without it.
    async fn await_displacement(&self, config: &Config, tls: Option<&Tls>, state: &State) -> Result<()> {
        let taken = self.taken_urls(config, state);
        let is_displaced = |old: &&Predecessor| state.is_unproven() && old.is_imported && had_any_url(old, &taken);
        let Some(old) = state.predecessors.last().filter(is_displaced) else { return Ok(()) };
        let own_urls = self.own_urls(config, state);

        let mut warned_at = Instant::now();
        loop {
            let mut replies = peer_probe::survey(members_with_free_urls(old, &own_urls), config, tls).await;
            for reply in &replies {
                self.refuse_sibling(config, state, reply)?;
            }
            let mut infos = replies.iter().filter_map(Reply::info);
            let has_begun = infos.any(|info| info.cluster_id == self.identity.cluster_id && !info.is_unproven);

            replies.retain(|reply| !reply.is_assumed_lost(config));
            let census = self.census_of(config, old, replies.iter());
            if has_begun || !is_majority(old, |id| census.may_run(id)) {
                return Ok(());
            }
            // No member of this cluster will ever answer at the other addresses.
            self.refuse_serving(config, old, replies.iter().filter(|reply| !taken.contains(&reply.url)))?;

            if warned_at.elapsed() >= WARNING_INTERVAL {
                warned_at = Instant::now();
                let may_run = || census.running.values().chain(census.unknown.values()).copied();
                let waits_for = format!(
                    "more restored members at the addresses of the old cluster, which may still serve there. Only if \
                     you know that these are stopped, start with {}",
                    peer_probe::override_flag(config, may_run())
                );
                tracing::warn!(waits_for, replies = peer_probe::describe(may_run()), "clients are not served yet");
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// The peer URLs of all members of this cluster.
    fn taken_urls(&self, config: &Config, state: &State) -> Vec<Url> {
        let others = state.members.values().filter(|member| member.id != self.identity.member_id);
        others.flat_map(listed_urls).chain(self.own_urls(config, state)).collect()
    }

    /// Probes the addresses of the predecessors' members, except the addresses that this cluster now uses itself.
    pub(super) async fn survey_predecessors(&self, config: &Config, tls: Option<&Tls>, state: &State) -> Vec<Reply> {
        let taken = self.taken_urls(config, state);

        let mut targets = Vec::new();
        for old in &state.predecessors {
            let may_rival = if old.is_imported {
                // A backup that is restored at new addresses is an independent cluster, which no client confuses with
                // its source. So the source is a rival only if the two share an address.
                had_any_url(old, &taken)
            } else {
                state.is_unproven() || is_recent_recovery(old)
            };
            if may_rival {
                targets.extend(members_with_free_urls(old, &taken));
            }
        }
        peer_probe::survey(targets, config, tls).await
    }

    /// If this is the only member of an unproven cluster, waits briefly for a call from a member of the predecessor,
    /// and probes the caller.
    ///
    /// This finds members of the predecessor whose addresses are missing from this member's data.
    pub(super) async fn survey_caller(
        &self,
        config: &Config,
        tls: Option<&Tls>,
        state: &State,
        incoming_peer: impl Fn() -> Option<CallingPeer>,
    ) -> Vec<Reply> {
        let Some(old) = state.predecessors.last() else { return Vec::new() };
        if !is_lone_successor(state) {
            return Vec::new();
        }

        sleep(INCOMING_PEER_WAIT).await;
        let Some(caller) = incoming_peer().filter(|caller| caller.cluster == old.cluster_id) else { return Vec::new() };

        let member = match old.members.iter().find(|member| member.id == caller.member.0) {
            Some(listed) => listed.clone(),
            None => pb::Member { id: caller.member.0, ..Default::default() },
        };
        peer_probe::survey([(&member, caller.urls)], config, tls).await
    }

    /// Checks for rival clusters in the replies from this cluster's `peers` and from the predecessors' addresses
    /// (`former`).
    ///
    /// # Errors
    ///
    /// A namesake or a sibling is running, or this cluster is unproven and its predecessor may still serve.
    pub(super) fn refuse_rivals(
        &self,
        config: &Config,
        state: &State,
        peers: &[Reply],
        former: &[Reply],
    ) -> Result<()> {
        for reply in peers {
            self.refuse_namesake(config, state, reply)?;
        }
        for reply in peers.iter().chain(former) {
            self.refuse_sibling(config, state, reply)?;
        }

        let not_lost = former.iter().filter(|reply| !reply.is_assumed_lost(config));
        match state.predecessors.last() {
            Some(old) if state.is_unproven() => self.refuse_serving(config, old, not_lost),
            _ => Ok(()),
        }
    }

    /// Refuses to take part in a cluster that was founded again with the same id, by members that had lost their data.
    fn refuse_namesake(&self, config: &Config, state: &State, reply: &Reply) -> Result<()> {
        let own = self.identity.cluster_id;
        let is_namesake =
            reply.info().is_some_and(|info| info.cluster_id == own && state.was_founded_apart(info.founding));
        ensure!(
            !is_namesake,
            "the member at {} belongs to a cluster that was founded again with the same flags, and so has this one's \
             id {own:x}, but none of its writes. To continue with this member's data, stop the members of that \
             cluster, move their data directories aside, and follow `mechi recover --help` here; writes to that \
             cluster are lost. To continue with that cluster and lose this data, {}",
            reply.url,
            advice::add_again(config)
        );
        Ok(())
    }

    /// Refuses to run alongside a sibling, which is another successor of one of this cluster's predecessors.
    fn refuse_sibling(&self, config: &Config, state: &State, reply: &Reply) -> Result<()> {
        let Some(info) = reply.info() else { return Ok(()) };
        let own = self.identity.cluster_id;
        let other = info.cluster_id;
        let url = &reply.url;

        let is_predecessor = |cluster: &u64| state.predecessors.iter().any(|old| old.cluster_id == *cluster);
        let is_sibling = other != own && !is_predecessor(&other) && info.predecessors.iter().any(is_predecessor);
        // A sibling that has never served gives way to one that has.
        let gives_way = info.is_unproven && !state.is_unproven();
        if !is_sibling || gives_way {
            return Ok(());
        }

        // If neither cluster has served yet and either has several members, the operator probably meant to restore a
        // single cluster. That mistake gets its own message.
        let are_both_alone = state.members.len() == 1 && info.members.len() == 1;
        ensure!(
            !info.is_unproven || are_both_alone,
            "this member is of cluster {own:x} and the one at {url} of cluster {other:x}: their data directories were \
             made from different data or with different flags (compare the fingerprints that the imports printed), and \
             cannot form one cluster. Stop all members, move these directories aside, and repeat the import or restore \
             on each with copies of one source, the same --initial-cluster and the same token"
        );
        bail!(
            "cluster {other:x} at {url} and this member's cluster {own:x} were both made from the same cluster, and \
             only one of them may accept writes; those that only the other holds are lost. That one has {} members and \
             revision {}, this one {} and {}. To continue with that one, {}. To continue with this one instead, stop \
             that one permanently, and start this member again",
            info.members.len(),
            info.revision,
            state.members.len(),
            state.mvcc.revision(),
            advice::add_again(config)
        )
    }

    /// Refuses the first start if the predecessor's remaining members may still have a quorum of their own.
    fn refuse_serving<'a>(
        &self,
        config: &Config,
        old: &Predecessor,
        replies: impl Iterator<Item = &'a Reply> + Clone,
    ) -> Result<()> {
        let mut census = self.census_of(config, old, replies);

        if !old.is_imported {
            // Ignore the members that do not respond: the recovery has already checked them before it created this
            // cluster.
            census.unknown.clear();

            // Old members that have accepted no write since the recovery lose nothing when the fence stops them.
            let has_no_newer_write = |reply: &&Reply| reply.info().is_none_or(|info| info.revision <= old.revision);
            if census.running.values().all(has_no_newer_write) {
                return Ok(());
            }
        }

        let running = || census.running.values().copied();
        if census.has_leader() || is_majority(old, |id| census.running.contains_key(&id)) {
            bail!(
                "this member begins a cluster that replaces another one, which still serves and may have newer writes \
                 ({}). To keep the old cluster, {}. To lose those writes and go on with this data instead, stop those \
                 members, and start this one again; {} skips this check",
                peer_probe::describe(running()),
                advice::add_again(config),
                peer_probe::override_flag(config, running())
            );
        }

        if is_majority(old, |id| census.may_run(id)) {
            bail!(
                "this member begins a cluster that replaces another one, and cannot tell whether that still serves \
                 ({}). If it does, both accept writes. Make sure that these members are stopped, and start this one \
                 with {}",
                peer_probe::describe(census.unknown.values().copied()),
                peer_probe::override_flag(config, census.unknown.values().copied())
            );
        }
        Ok(())
    }

    /// Sorts the replies from the addresses of the predecessor `old`.
    fn census_of<'a>(
        &self,
        config: &Config,
        old: &Predecessor,
        replies: impl Iterator<Item = &'a Reply> + Clone,
    ) -> Census<'a> {
        let mut census = Census::of(replies.clone(), |reply| self.is_of_predecessor(old, reply));

        // A member without data may only lack its volume. With `--auto-join`, it is meant to join this cluster instead.
        for reply in replies {
            if matches!(reply.found, Found::Blank) && !config.auto_join {
                census.unknown.insert(reply.id, reply);
            }
        }
        census
    }

    /// Whether the process that gave `reply` is a member of the predecessor `old`.
    fn is_of_predecessor(&self, old: &Predecessor, reply: &Reply) -> bool {
        match &reply.found {
            // The predecessor's cluster id is unknown, so compare member ids instead.
            Found::Member(info) if old.cluster_id == 0 => {
                info.cluster_id != self.identity.cluster_id && info.member_id == reply.id
            }
            Found::Member(info) => info.cluster_id == old.cluster_id,
            // The process is an etcd, which can be the predecessor only if the data was imported.
            _ => old.is_imported,
        }
    }
}

/// Whether the voters of `old` for which `runs` holds are a majority.
fn is_majority(old: &Predecessor, runs: impl Fn(u64) -> bool) -> bool {
    let voters = || old.members.iter().filter(|member| !member.is_learner);
    let running_count = voters().filter(|voter| runs(voter.id)).count();
    2 * running_count > voters().count()
}
