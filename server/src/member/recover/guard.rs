//! Allows a recovery only if the old cluster is known to be lost.
//!
//! If the old cluster still served after a recovery, clients would write to two diverging histories. So the old members
//! are probed. The recovery proceeds only if those that answer and this member together do not form a quorum, and if
//! `--assume-lost` names all that do not answer themselves. This member's list of voters may be outdated, so even one
//! of those could be a quorum by now.

use super::Stopped;
use crate::config::Config;
use crate::member::bootstrap::moved::{self, Addresses};
use crate::member::bootstrap::notes::Note;
use crate::member::bootstrap::{Bootstrap, advice};
use crate::member::peer_probe::{self, Census, Found, Reply};
use crate::tls::Tls;
use anyhow::{Result, bail, ensure};
use mechi_core::types::MemberId;

impl Stopped {
    /// Asks the other members, and makes sure that their cluster is lost.
    ///
    /// # Errors
    ///
    /// The old cluster still serves, would have a quorum with this member, or was recovered already. The call also
    /// fails if it cannot tell; the message then names the flag that overrides the check.
    pub async fn check_lost(&self, config: &Config, bootstrap: &Bootstrap, tls: Option<&Tls>) -> Result<()> {
        let state = &self.opened.state;
        // The old id comes from the state: after an interrupted recovery, the identity has the new one already.
        let cluster = state.cluster_id;

        let replies = self.survey_members(config, bootstrap, tls).await;
        bootstrap.refuse_twin(config, &replies)?;
        refuse_second_recovery(config, cluster, &replies)?;

        let mut census = Census::of(&replies, |reply| {
            reply.info().is_some_and(|info| info.cluster_id == cluster && !state.was_founded_apart(info.founding))
        });
        // Another process at a member's URL says nothing about that member, whose volume may only be unmounted.
        for reply in &replies {
            if !matches!(reply.found, Found::Failed(_)) && !census.running.contains_key(&reply.id) {
                census.unknown.insert(reply.id, reply);
            }
        }
        census.unknown.retain(|_, reply| !reply.is_assumed_lost(config));

        let is_removed = state.has_left(MemberId(self.identity.member_id)) || Note::Removed.is_in(&config.data_dir)?;
        self.refuse_quorum(config, &census, is_removed)?;
        if is_removed {
            refuse_removed(config, &replies)?;
        }
        Ok(())
    }

    /// Probes all members of the old cluster, including the URLs that are listed for this member.
    async fn survey_members(&self, config: &Config, bootstrap: &Bootstrap, tls: Option<&Tls>) -> Vec<Reply> {
        let state = &self.opened.state;
        let own_id = self.identity.member_id;
        let listed = state.members.get(&own_id);

        let addresses = Addresses::new(config);
        let mut targets: Vec<_> = bootstrap.peers(state).map(|member| (member, addresses.of(member))).collect();
        // This directory may be a copy of a member that runs at its listed address.
        if let Some(listed) = listed {
            targets.push((listed, peer_probe::listed_urls(listed)));
        }
        let mut replies = peer_probe::survey(targets, config, tls).await;

        // With `--force-new-cluster`, this process already listens, so it may answer its own probe with "loading". Such
        // a reply must not count. A full response always comes from another process, since the survey leaves out our
        // own.
        let has_moved = listed.is_some_and(|listed| !moved::former_urls(config, listed).is_empty());
        replies.retain(|reply| {
            let is_full_response = reply.info().is_some();
            let is_from_former_address = has_moved && !reply.may_respond_soon();
            reply.id != own_id || is_full_response || is_from_former_address
        });
        replies
    }

    /// Refuses if the old cluster has a quorum, or may have one.
    fn refuse_quorum(&self, config: &Config, census: &Census<'_>, is_removed: bool) -> Result<()> {
        if census.has_leader() || self.is_quorum(is_removed, |id| census.running.contains_key(&id)) {
            let running = peer_probe::describe(census.running.values().copied());
            if is_removed {
                bail!(
                    "this member was removed, and its cluster runs without it ({running}). To add this machine again, \
                     remove --force-new-cluster if it is set, {}",
                    advice::add_again(config)
                );
            }
            bail!(
                "with the members that run, this one is part of a majority, so nothing is lost ({running}): start it \
                 as usual (remove --force-new-cluster if it is set). To begin a new cluster all the same, stop these \
                 members first"
            );
        }

        if !census.unknown.is_empty() {
            let unknown = || census.unknown.values().copied();
            bail!(
                "cannot tell whether the old cluster still runs ({}). If it does, two clusters would accept writes. If \
                 the members use TLS, repeat the command with this member's --peer-cert-file, --peer-key-file and \
                 --peer-trusted-ca-file. If you have made sure that these members are stopped permanently, add {}",
                peer_probe::describe(unknown()),
                peer_probe::override_flag(config, unknown())
            );
        }
        Ok(())
    }

    /// Whether the members for which `runs` holds are a quorum, together with this one unless it was removed.
    fn is_quorum(&self, is_removed: bool, runs: impl Fn(u64) -> bool) -> bool {
        let conf = &self.opened.state.conf;
        let own_id = self.identity.member_id;

        // A sole voter is a quorum by itself, but that is no reason to refuse: no other process could serve the old
        // cluster. The exception is a copied directory whose original still runs.
        let has_others = conf.all_voters().any(|voter| voter.0 != own_id) || runs(own_id);
        has_others && conf.has_quorum(|voter| (voter.0 == own_id && !is_removed) || runs(voter.0))
    }
}

/// Refuses if a successor of `cluster` has replied.
fn refuse_second_recovery(config: &Config, cluster: u64, replies: &[Reply]) -> Result<()> {
    for reply in replies {
        let Some(info) = reply.info() else { continue };
        ensure!(
            !info.succeeds(cluster),
            "cluster {cluster:x} was recovered already: cluster {:x} at {} has replaced it, and only one of them may \
             accept writes. To join it, remove --force-new-cluster if it is set, {}",
            info.cluster_id,
            reply.url,
            advice::add_again(config)
        );
    }
    Ok(())
}

/// Refuses to recover a removed member unless `--assume-lost` names all others.
///
/// The cluster has continued without this member, and may have moved to addresses that this member does not know. So
/// probing cannot prove that it is lost.
fn refuse_removed(config: &Config, replies: &[Reply]) -> Result<()> {
    let mut unnamed: Vec<&Reply> = replies.iter().filter(|reply| !reply.is_assumed_lost(config)).collect();
    unnamed.dedup_by_key(|reply| reply.id);

    ensure!(
        unnamed.is_empty(),
        "this member was removed from its cluster, and lacks all later writes; it cannot tell where that cluster runs \
         now. Recover a current member instead. If all of them are lost permanently, add {}",
        peer_probe::override_flag(config, unnamed)
    );
    Ok(())
}
