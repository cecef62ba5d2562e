//! Keeps a cluster that continues the data of another one from serving beside it.
//!
//! A recovery, a restore or an import begins a new cluster, the *successor* of the one that its data came from. If both
//! serve, their clients write to two histories. So a running successor stops the members of its *predecessors*
//! (`peer/fence.rs`), and this module chooses the addresses that it calls for that.
//!
//! This module also guards the start, so that a mistaken restore does not stop a healthy cluster. A member refuses to
//! start if it finds:
//!
//! - a *namesake*: a cluster with the same id that was founded separately;
//! - a *sibling*: another successor of the same predecessor;
//! - before its cluster's first quorum, a predecessor that serves or may serve.

use super::{Bootstrap, advice};
use crate::config::Config;
use crate::config::urls::Url;
use crate::limits::{CALLERS_WAIT, FENCE_CALLS_PERIOD};
use crate::member::peer_probe::{self, Census, Found, Reply, listed_urls};
use crate::peer::Fence;
use crate::peer::hello::Expecting;
use crate::tls::Tls;
use anyhow::{Result, bail, ensure};
use mechi_core::apply::state::State;
use mechi_core::types::MemberId;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::Predecessor;

/// The clusters that this one has replaced, and the addresses to call; `None` if it has no predecessor.
pub(crate) fn fence(state: &State, founders: &[pb::Member]) -> Option<Fence> {
    if state.predecessors.is_empty() {
        return None;
    }

    let current_urls: Vec<Url> = state.members.values().flat_map(listed_urls).collect();
    let founder_urls: Vec<Url> = founders.iter().flat_map(listed_urls).collect();

    let mut addresses = Vec::new();
    for old in &state.predecessors {
        // Only the founders' URLs count. A separate copy that later gets a retired address of its source must not stop
        // that source.
        let was_imported_in_place = old.is_imported && had_any_of(old, &founder_urls);
        if !is_recent_recovery(old) && !was_imported_in_place {
            continue;
        }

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
fn had_any_of(predecessor: &Predecessor, urls: &[Url]) -> bool {
    predecessor.members.iter().flat_map(listed_urls).any(|url| urls.contains(&url))
}

/// The predecessor's members, each with those of its URLs that the new cluster has not `taken`.
fn members_with_free_urls<'a>(predecessor: &'a Predecessor, taken: &[Url]) -> Vec<(&'a pb::Member, Vec<Url>)> {
    let free = |member| listed_urls(member).into_iter().filter(|url| !taken.contains(url)).collect();
    predecessor.members.iter().map(|member| (member, free(member))).collect()
}

impl Bootstrap {
    /// Asks the addresses of the replaced clusters that this one has not taken over.
    pub(super) async fn survey_predecessors(&self, config: &Config, tls: Option<&Tls>, state: &State) -> Vec<Reply> {
        let others = state.members.values().filter(|member| member.id != self.identity.member_id);
        let taken: Vec<Url> = others.flat_map(listed_urls).chain(self.own_urls(config, state)).collect();

        let mut targets = Vec::new();
        for old in &state.predecessors {
            let may_rival = if old.is_imported {
                // A backup that is restored at other addresses is a separate cluster. No client takes it for the old
                // one.
                had_any_of(old, &taken)
            } else {
                state.is_unproven() || is_recent_recovery(old)
            };
            if may_rival {
                targets.extend(members_with_free_urls(old, &taken));
            }
        }
        peer_probe::survey(targets, config, tls).await
    }

    /// Before a lone member begins its cluster, waits for a call from a member of the predecessor, and probes it.
    ///
    /// That member may have an address that this one's data does not list.
    pub(super) async fn survey_caller(
        &self,
        config: &Config,
        tls: Option<&Tls>,
        state: &State,
        caller: impl Fn() -> Option<Expecting>,
    ) -> Vec<Reply> {
        let Some(old) = state.predecessors.last() else { return Vec::new() };
        let is_lone_and_unproven = state.is_unproven() && state.members.len() == 1;
        if !is_lone_and_unproven {
            return Vec::new();
        }

        tokio::time::sleep(CALLERS_WAIT).await;
        let Some(caller) = caller().filter(|caller| caller.cluster == old.cluster_id) else { return Vec::new() };

        let member = match old.members.iter().find(|member| member.id == caller.member.0) {
            Some(listed) => listed.clone(),
            None => pb::Member { id: caller.member.0, ..Default::default() },
        };
        peer_probe::survey([(&member, caller.urls)], config, tls).await
    }

    /// Judges the replies of this cluster's `peers`, and those from the `former` addresses.
    ///
    /// # Errors
    ///
    /// A namesake or a sibling runs. Before this cluster's first quorum also: its predecessor serves or may serve.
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

    /// Refuses to run beside another cluster that was made from the same one.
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

        // If neither has served, and one of them lists further members, the operator meant them to be one cluster.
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

    /// Refuses the first start while the old members that this cluster leaves out may serve by themselves.
    fn refuse_serving<'a>(
        &self,
        config: &Config,
        old: &Predecessor,
        replies: impl Iterator<Item = &'a Reply>,
    ) -> Result<()> {
        let mut census = Census::of(replies, |reply| self.is_of_predecessor(old, reply));

        if !old.is_imported {
            // The recovery has already judged the members that do not respond.
            census.unknown.clear();

            // Old members that have accepted no write since the recovery lose nothing when the fence stops them.
            let has_no_newer_write =
                |reply: &&Reply| reply.info().is_none_or(|info| (1..=old.revision).contains(&info.revision));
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

    /// Whether the process that gave `reply` is a member of the predecessor `old`.
    fn is_of_predecessor(&self, old: &Predecessor, reply: &Reply) -> bool {
        match &reply.found {
            // The predecessor's id is unknown, so only the member's id can tell. An older version sends 0 for that.
            Found::Member(info) if old.cluster_id == 0 => {
                info.cluster_id != self.identity.cluster_id && [0, reply.id].contains(&info.member_id)
            }
            Found::Member(info) => info.may_be_of(old.cluster_id),
            // Only imported data can have come from an etcd.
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
