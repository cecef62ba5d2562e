//! Refuses a recovery unless it is known that the old cluster cannot go on.

use super::Stopped;
use crate::config::Config;
use crate::member::bootstrap::moved::{self, Addresses};
use crate::member::bootstrap::notes::Note;
use crate::member::bootstrap::{Bootstrap, advice};
use crate::member::survey::{self, Census, Reply};
use crate::tls::Tls;
use anyhow::{Result, bail, ensure};
use mechi_core::types::MemberId;

impl Stopped {
    /// Asks the other members.
    ///
    /// - Errors: the cluster serves, would serve with this member, or was recovered already; or that is not known, and the
    ///   message names the flag that overrides it.
    pub async fn check_lost(&self, config: &Config, bootstrap: &Bootstrap, tls: Option<&Tls>) -> Result<()> {
        let (state, own) = (&self.opened.state, self.identity.member_id);
        // After an interrupted recovery, the identity has the id of the new cluster already.
        let cluster = state.cluster_id;
        let addresses = Addresses::new(config);
        let others = bootstrap.peers(state).map(|member| (member, addresses.of(member)));
        // Without its flags, this directory may be a copy of a member that runs at its listed address.
        let listed = state.members.get(&own).map(|own| (own, survey::listed_urls(own)));
        let has_moved = listed.as_ref().is_some_and(|(own, _)| !moved::former_urls(config, own).is_empty());
        let mut replies = survey::survey(others.chain(listed), config, tls).await;
        // A member that starts with the flag finds itself loading.
        replies.retain(|reply| reply.id != own || reply.info().is_some() || has_moved && !reply.may_respond_soon());

        bootstrap.refuse_twin(config, &replies)?;
        for (reply, info) in replies.iter().filter_map(|reply| Some((reply, reply.info()?))) {
            ensure!(
                !info.succeeds(cluster),
                "cluster {cluster:x} was recovered already: cluster {:x} at {} has replaced it, and only one of them may \
                 accept writes. To join it, remove --force-new-cluster if it is set, {}",
                info.cluster_id,
                reply.url,
                advice::add_again(config)
            );
        }
        let mut census = Census::of(&replies, |reply| {
            reply.info().is_some_and(|info| info.may_be_of(cluster) && !state.was_founded_apart(info.founding))
        });
        census.unknown.retain(|_, reply| !reply.is_assumed_lost(config));
        let running = survey::describe(census.running.values().copied());
        let is_removed = state.left(MemberId(own)) || Note::Removed.is_in(&config.data_dir)?;
        let is_quorum = |runs: &dyn Fn(u64) -> bool| {
            // The only voter of a cluster leaves nothing behind that could serve, unless it is a copy.
            let has_others = state.conf.all_voters().any(|voter| voter.0 != own) || runs(own);
            has_others && state.conf.has_quorum(|voter| voter.0 == own && !is_removed || runs(voter.0))
        };
        if census.has_leader() || is_quorum(&|id| census.running.contains_key(&id)) {
            match is_removed {
                true => bail!(
                    "this member was removed, and its cluster runs without it ({running}). To add this machine again, remove \
                     --force-new-cluster if it is set, {}",
                    advice::add_again(config)
                ),
                false => bail!(
                    "with the members that run, this one is part of a majority, so nothing is lost ({running}): start it as \
                     usual (remove --force-new-cluster if it is set). To begin a new cluster all the same, stop these members first"
                ),
            }
        }
        if is_quorum(&|id| census.may_run(id)) {
            let unknown = || census.unknown.values().copied();
            bail!(
                "cannot tell whether the old cluster still runs ({}). If it does, two clusters would accept writes. If the \
                 members use TLS, repeat the command with this member's --peer-cert-file, --peer-key-file and \
                 --peer-trusted-ca-file. If you have made sure that these members are stopped permanently, add {}",
                survey::describe(unknown()),
                survey::override_flag(config, unknown())
            );
        }
        // The cluster has gone on without this member, perhaps at addresses that it does not know.
        let mut unnamed: Vec<&Reply> = replies.iter().filter(|reply| !reply.is_assumed_lost(config)).collect();
        unnamed.dedup_by_key(|reply| reply.id);
        ensure!(
            !is_removed || unnamed.is_empty(),
            "this member was removed from its cluster, and lacks all later writes; it cannot tell where that cluster runs now. \
             Recover a current member instead. If all of them are lost permanently, add {}",
            survey::override_flag(config, unnamed)
        );
        Ok(())
    }
}
