//! Refuses to found a cluster that exists already.
//!
//! A member that lost its data directory could vote again in terms in which it has voted, and help to elect a leader that
//! lacks entries which it acknowledged. Members that were meant to join could found a second cluster. So a founder without
//! data asks the other founders, and takes part only when a majority has responded: without one there is no quorum anyway.
//!
//! - Source: etcd `server/etcdserver/api/membership/cluster_util.go`, `isMemberBootstrapped`.

use super::notes::Note;
use super::{Bootstrap, COMPLAIN_INTERVAL, RETRY_INTERVAL, advice, moved};
use crate::config::Config;
use crate::limits::{CALLERS_WAIT, KNOWN_ANSWER_TIMEOUT};
use crate::member::cluster::{ClusterInfo, Known};
use crate::member::settings;
use crate::member::survey::{self, Found, Reply};
use crate::peer::hello::Expecting;
use crate::storage::recovery;
use crate::tls::Tls;
use anyhow::{Result, bail};
use mechi_core::types::MemberId;
use std::collections::BTreeSet;
use tokio::time::{Instant, sleep};

impl Bootstrap {
    /// Waits until it is known that the cluster which this member is to found does not exist yet. `caller` returns a
    /// member that has called this process.
    ///
    /// - Shape: call it before the member opens, without data or with `Note::Unconfirmed`. The own peer URLs must be served already: the
    ///   members of a new cluster all ask each other.
    /// - Errors: the cluster exists; with what to do.
    pub async fn refuse_known(
        &self,
        config: &Config,
        tls: Option<&Tls>,
        caller: impl Fn() -> Option<Expecting>,
    ) -> Result<()> {
        let asked = self.ask_founders(config, tls, caller).await;
        match asked {
            Err(refusal) if Note::Unconfirmed.is_in(&config.data_dir)? => bail!(
                "{refusal:#}. Data directory {} and any --wal-dir hold only the flags of a first start that never took part: \
                 empty them before the next start",
                config.data_dir.display()
            ),
            asked => asked.and_then(|()| Note::Unconfirmed.remove(&config.data_dir)),
        }
    }

    /// Stores the flags of a founder that has to wait: tools start a member with other flags the second time.
    fn store_unconfirmed(&self, config: &Config) -> Result<()> {
        if recovery::is_blank(&config.data_dir)? {
            let _opened = recovery::open(&settings(config, self)?)?;
            Note::Unconfirmed.write(&config.data_dir, "no majority has confirmed that this member is new")?;
        }
        Ok(())
    }

    async fn ask_founders(
        &self,
        config: &Config,
        tls: Option<&Tls>,
        caller: impl Fn() -> Option<Expecting>,
    ) -> Result<()> {
        if self.members.len() == 1 {
            // The flags name no peer to ask, also after the cluster has grown. Members for tests start at once.
            if moved::advertised(config).is_some() && !config.unsafe_no_fsync {
                sleep(CALLERS_WAIT).await;
            }
            return refuse_expected(config, caller());
        }
        let (began, mut complained) = (Instant::now(), Instant::now());
        loop {
            let replies =
                survey::survey(self.others().map(|other| (other, survey::listed_urls(other))), config, tls).await;
            let mut responded = BTreeSet::from([self.identity.member_id]);
            for reply in &replies {
                match &reply.found {
                    Found::Etcd => bail!(advice::beside_etcd(config, &reply.url)),
                    Found::Member(info) if is_given_up(config, info, self.identity.cluster_id) => continue,
                    Found::Member(info) => self.check_against(config, reply, info).await?,
                    Found::Blank => {}
                    Found::Loading | Found::Failed(_) => continue,
                }
                responded.insert(reply.id);
            }
            // The founders may all be gone, and their cluster live on in members that were added later.
            let is_founder = |member: MemberId| self.identity.voters.contains(&member.0);
            let added =
                caller().filter(|caller| caller.cluster == self.identity.cluster_id && !is_founder(caller.member));
            refuse_expected(config, added)?;
            let is_patient = began.elapsed() < KNOWN_ANSWER_TIMEOUT && replies.iter().any(Reply::may_respond_soon);
            if 2 * responded.len() > self.members.len() && !is_patient {
                return Ok(());
            }
            if complained.elapsed() >= COMPLAIN_INTERVAL {
                complained = Instant::now();
                self.store_unconfirmed(config)?;
                let waits_for =
                    "a quorum to elect a leader; it must first confirm that this member, which has no data, is new";
                let (members, replies) = (self.members.len(), survey::describe(&replies));
                tracing::warn!(members, waits_for, replies, "clients are not served yet");
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Refuses the start unless `info` is of a new cluster, or of one that waits for this founder.
    async fn check_against(&self, config: &Config, reply: &Reply, info: &ClusterInfo) -> Result<()> {
        let (own, cluster, url) = (self.identity.member_id, info.cluster_id, &reply.url);
        let by_id =
            info.members.iter().find(|member| member.id == own).filter(|_| info.may_be_of(self.identity.cluster_id));
        let found = if by_id.is_some() { by_id } else { info.member_at(&config.advertise_peer_urls).await };
        match found {
            _ if info.members.is_empty() => Ok(()),
            // An initial member's id is a hash of its URLs and the token.
            Some(known) if known.has_taken_part() && known.id != own && info.founders.contains(&known.id) => {
                bail!(advice::other_token(config, info, known.id, url))
            }
            Some(known) if known.has_taken_part() => bail!(
                "member {:x} has already been bootstrapped: its cluster knows it, but its data directory is empty. It may \
                 have voted for and acknowledged what it does not know any more. {}",
                known.id,
                advice::replace(config, known.id)
            ),
            Some(_) if by_id.is_some() => Ok(()),
            Some(known) => bail!(
                "cluster {cluster:x} at {url} exists already, and expects this machine as member {:x}; these flags would \
                 found another cluster: start this member with --initial-cluster-state=existing. If that cluster was \
                 just restored and has no leader yet, restore the same snapshot for this member instead",
                known.id
            ),
            None => bail!(
                "cluster {cluster:x} at {url} exists already, and does not list this member; these flags would found another \
                 cluster beside it. To join it, {}",
                advice::add(config)
            ),
        }
    }
}

/// Whether `info` is from a member of another cluster than `own`, and `--assume-lost` names that member.
fn is_given_up(config: &Config, info: &ClusterInfo, own: u64) -> bool {
    let is_named =
        |member: &&Known| survey::is_assumed_lost(config, member.id) || config.assumed_lost.contains(&member.name);
    !info.may_be_of(own) && info.members.iter().filter(is_named).any(|member| member.id == info.member_id)
}

/// Refuses to found a cluster at an address where the `caller`, of a running cluster, expects a member.
fn refuse_expected(config: &Config, caller: Option<Expecting>) -> Result<()> {
    match caller {
        Some(Expecting { cluster, member, .. }) if !survey::is_assumed_lost(config, member.0) => bail!(
            "member {member} of cluster {cluster:x} expects a member at this address, but data directory {} is empty, and \
             these flags would found another cluster. If --data-dir is wrong or its volume is not mounted, correct that. \
             Otherwise run `mechictl member replace {}` against that cluster, and start this member with the initial cluster \
             and its state as that command prints them. To found a new cluster here all the same, stop that cluster, or name \
             the ids of its members in --assume-lost",
            config.data_dir.display(),
            config.name
        ),
        _ => Ok(()),
    }
}
