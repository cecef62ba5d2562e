//! Keeps a cluster that goes on with the data of another one from serving beside it.
//!
//! A running successor stops the old members (`peer/fence.rs`). Here are the addresses that it calls, and the checks of its
//! start: it must not stop a cluster that has newer data, nor run beside a second successor.

use super::{Bootstrap, advice};
use crate::config::Config;
use crate::config::urls::Url;
use crate::limits::{CALLERS_WAIT, FENCE_CALLS_PERIOD};
use crate::member::survey::{self, Census, Found, Reply, listed_urls};
use crate::peer::Fence;
use crate::peer::hello::Expecting;
use crate::tls::Tls;
use anyhow::{Result, bail, ensure};
use mechi_core::apply::state::State;
use mechi_core::types::MemberId;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::Predecessor;

/// The clusters that the one of `state` has replaced, and the addresses to tell; `None` if it has no predecessor.
pub(crate) fn fence(state: &State, founders: &[pb::Member]) -> Option<Fence> {
    let taken: Vec<Url> = state.members.values().flat_map(listed_urls).collect();
    // Only the first URLs count: a separate copy that later gets a retired address of its source must not stop that.
    let first: Vec<Url> = founders.iter().flat_map(listed_urls).collect();
    let is_called = |old: &&Predecessor| is_recent_recovery(old) || old.is_imported && had_any(old, &first);
    let members = state.predecessors.iter().filter(is_called).flat_map(|old| outside(old, &taken));
    let addresses = members.flat_map(|(member, urls)| urls.into_iter().map(|url| (MemberId(member.id), url))).collect();
    (!state.predecessors.is_empty()).then(|| Fence {
        clusters: state.fenced_clusters(),
        members: state.members.len(),
        addresses,
    })
}

fn is_recent_recovery(predecessor: &Predecessor) -> bool {
    let age_ms = jiff::Timestamp::now().as_millisecond().abs_diff(predecessor.recovered_ms);
    !predecessor.is_imported && u128::from(age_ms) < FENCE_CALLS_PERIOD.as_millis()
}

fn had_any(predecessor: &Predecessor, urls: &[Url]) -> bool {
    predecessor.members.iter().flat_map(listed_urls).any(|url| urls.contains(&url))
}

/// The predecessor's members, each with those of its URLs that the new cluster has not `taken`.
fn outside<'a>(predecessor: &'a Predecessor, taken: &[Url]) -> Vec<(&'a pb::Member, Vec<Url>)> {
    let free = |member| listed_urls(member).into_iter().filter(|url| !taken.contains(url)).collect();
    predecessor.members.iter().map(|member| (member, free(member))).collect()
}

impl Bootstrap {
    /// Asks the addresses of the replaced clusters that this one has not taken over.
    pub(super) async fn survey_predecessors(&self, config: &Config, tls: Option<&Tls>, state: &State) -> Vec<Reply> {
        let others = state.members.values().filter(|member| member.id != self.identity.member_id);
        let taken: Vec<Url> = others.flat_map(listed_urls).chain(self.own_urls(config, state)).collect();
        let may_rival = |old: &&Predecessor| match old.is_imported {
            // A backup that is restored at other addresses is a separate cluster, and no client takes it for the old one.
            true => had_any(old, &taken),
            false => state.is_unproven() || is_recent_recovery(old),
        };
        survey::survey(state.predecessors.iter().filter(may_rival).flat_map(|old| outside(old, &taken)), config, tls)
            .await
    }

    /// Before a lone member begins its cluster, asks an old member that calls: it may be at an address that this member's
    /// data does not have.
    pub(super) async fn survey_caller(
        &self,
        config: &Config,
        tls: Option<&Tls>,
        state: &State,
        caller: impl Fn() -> Option<Expecting>,
    ) -> Vec<Reply> {
        let Some(old) = state.predecessors.last().filter(|_| state.is_unproven() && state.members.len() == 1) else {
            return Vec::new();
        };
        tokio::time::sleep(CALLERS_WAIT).await;
        let Some(caller) = caller().filter(|caller| caller.cluster == old.cluster_id) else { return Vec::new() };
        let known = old.members.iter().find(|member| member.id == caller.member.0).cloned();
        survey::survey(
            [(&known.unwrap_or(pb::Member { id: caller.member.0, ..Default::default() }), caller.urls)],
            config,
            tls,
        )
        .await
    }

    /// Judges the replies of this cluster's `peers`, and those from the `former` addresses.
    ///
    /// - Errors: a second successor runs; before this cluster's first quorum, the old one serves or may serve.
    pub(super) fn refuse_rivals(
        &self,
        config: &Config,
        state: &State,
        peers: &[Reply],
        former: &[Reply],
    ) -> Result<()> {
        let counts = |reply: &&Reply| !reply.is_assumed_lost(config);
        peers.iter().try_for_each(|reply| self.refuse_namesake(config, state, reply))?;
        peers.iter().chain(former).try_for_each(|reply| self.refuse_sibling(config, state, reply))?;
        match state.predecessors.last() {
            Some(old) if state.is_unproven() => self.refuse_serving(config, old, former.iter().filter(counts)),
            _ => Ok(()),
        }
    }

    /// Refuses to take part in a cluster that was founded again with the same id, by members that had lost their data.
    fn refuse_namesake(&self, config: &Config, state: &State, reply: &Reply) -> Result<()> {
        let own = self.identity.cluster_id;
        ensure!(
            !reply.info().is_some_and(|info| info.cluster_id == own && state.was_founded_apart(info.founding)),
            "the member at {} belongs to a cluster that was founded again with the same flags, and so has this one's id {own:x}, \
             but none of its writes. To continue with this member's data, stop the members of that cluster, move their data \
             directories aside, and follow `mechi recover --help` here; writes to that cluster are lost. To continue with that \
             cluster and lose this data, {}",
            reply.url,
            advice::add_again(config)
        );
        Ok(())
    }

    /// Refuses to run beside another cluster that was made from the same one.
    fn refuse_sibling(&self, config: &Config, state: &State, reply: &Reply) -> Result<()> {
        let (own, Some(info)) = (self.identity.cluster_id, reply.info()) else { return Ok(()) };
        let is_predecessor = |cluster: &u64| state.predecessors.iter().any(|old| old.cluster_id == *cluster);
        let is_sibling =
            info.cluster_id != own && !is_predecessor(&info.cluster_id) && info.predecessors.iter().any(is_predecessor);
        // One that has never served gives way to one that has.
        if !is_sibling || info.is_unproven && !state.is_unproven() {
            return Ok(());
        }
        let (other, url) = (info.cluster_id, &reply.url);
        ensure!(
            !info.is_unproven || state.members.len() == 1 && info.members.len() == 1,
            "this member is of cluster {own:x} and the one at {url} of cluster {other:x}: their data directories were made \
             from different data or with different flags (compare the fingerprints that the imports printed), and cannot form one cluster. Stop all members, move these \
             directories aside, and repeat the import or restore on each with copies of one source, the same \
             --initial-cluster and the same token"
        );
        bail!(
            "cluster {other:x} at {url} and this member's cluster {own:x} were both made from the same cluster, and only one \
             of them may accept writes; those that only the other holds are lost. That one has {} members and revision {}, \
             this one {} and {}. To continue with that one, {}. To continue with this one instead, stop that one permanently, and \
             start this member again",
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
        let mut census = Census::of(replies, |reply| match &reply.found {
            Found::Member(info) if old.cluster_id == 0 => {
                info.cluster_id != self.identity.cluster_id && [0, reply.id].contains(&info.member_id)
            }
            Found::Member(info) => info.may_be_of(old.cluster_id),
            _ => old.is_imported,
        });
        if !old.is_imported {
            // The recovery has settled what is unknown. Old members that have accepted no write since are simply stopped.
            census.unknown.clear();
            let is_same = |reply: &&Reply| reply.info().is_none_or(|info| (1..=old.revision).contains(&info.revision));
            if census.running.values().all(is_same) {
                return Ok(());
            }
        }
        let voters = || old.members.iter().filter(|member| !member.is_learner);
        let are_majority =
            |runs: &dyn Fn(u64) -> bool| 2 * voters().filter(|voter| runs(voter.id)).count() > voters().count();
        let running = || census.running.values().copied();
        if census.has_leader() || are_majority(&|id| census.running.contains_key(&id)) {
            bail!(
                "this member begins a cluster that replaces another one, which still serves and may have newer writes ({}). To \
                 keep the old cluster, {}. To lose those writes and go on with this data instead, stop those members, and \
                 start this one again; {} skips this check",
                survey::describe(running()),
                advice::add_again(config),
                survey::override_flag(config, running())
            );
        }
        if are_majority(&|id| census.may_run(id)) {
            bail!(
                "this member begins a cluster that replaces another one, and cannot tell whether that still serves ({}). If it \
                 does, both accept writes. Make sure that these members are stopped, and start this one with {}",
                survey::describe(census.unknown.values().copied()),
                survey::override_flag(config, census.unknown.values().copied())
            );
        }
        Ok(())
    }
}
