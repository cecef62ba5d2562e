//! The replicated state: keys with their history, leases, alarms, users, members, and the applied index.
//!
//! It is stored in two parts. The keys are records in the database or in a snapshot's chunks. Everything else is small,
//! and is written whole, as the *meta* of each checkpoint and snapshot. A new field must therefore also appear in
//! [`State::to_meta`] and [`State::from_meta`], or a member would lose it at a restart.

use super::alarm::Alarms;
use super::dedupe::Windows;
use crate::auth::access::Accesses;
use crate::auth::users::Auth;
use crate::auth::{self, Caller};
use crate::lease::Leases;
use crate::membership::{Configuration, Roster};
use crate::mvcc::Mvcc;
use crate::outcome::{Error, Fatal};
use crate::quota::Rules;
use crate::types::stamp::Authors;
use crate::types::{Index, MemberId, Term};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb;
use std::collections::{BTreeMap, BTreeSet};

/// The replicated state. It is equal on all members that have applied the same entries.
pub struct State {
    /// The keys and their retained versions.
    pub mvcc: Mvcc,
    /// The leases and the keys attached to them.
    pub leases: Leases,
    /// The raised alarms.
    pub alarms: Alarms,
    /// The members by id. A removed member stays here until it has left the configuration; see [`State::listed`].
    pub members: BTreeMap<u64, pb::Member>,
    /// The ids of removed members, which are never used again.
    pub members_removed: BTreeSet<u64>,
    /// The join tokens, in the order of their creation.
    pub join_tokens: Vec<mechipb::JoinToken>,
    /// The voters and learners, as of `applied_index`.
    pub conf: Configuration,
    /// The numbers of the batches that were applied, so that none is applied twice.
    pub windows: Windows,
    /// The users and roles.
    pub auth: Auth,
    /// The quota rules.
    pub quotas: Rules,
    /// The names of the authors in the stamps of changes.
    pub authors: Authors,

    /// The cluster's id; 0 before its first entry.
    pub cluster_id: u64,
    /// If the cluster continues the data of another one, the index of the entry that began it; otherwise 0.
    pub begins_at: Index,
    /// The clusters whose data this one continues, oldest first.
    pub predecessors: Vec<mechipb::Predecessor>,
    /// Tells apart clusters that were founded with the same flags, and so have the same id. It is the CRC of the entry
    /// in which the first member published its URLs; that entry contains a timestamp. The field is 0 before that entry
    /// is applied, or if an older version has stored the state without it.
    pub founding: u32,
    /// Whether that entry is still to raise the revision, because the cluster was restored from older data.
    pub bumps_at_founding: bool,

    /// The index of the last applied entry.
    pub applied_index: Index,
    /// The term of the last applied entry.
    pub applied_term: Term,
    /// The last applied entry that has data, if it is known. A start uses it to recognize the WAL that this state was
    /// made from. An empty entry would not do, because it is equal in all clusters.
    pub last_entry: Option<mechipb::EntryFingerprint>,
    /// The chain digest over all applied entries and their outcomes.
    pub chain_digest: u64,
    /// The feature level that every voter supports. It changes only through the log.
    pub feature_level: u32,
    /// During a downgrade, the last entry that the older version cannot read; otherwise 0. A snapshot must cover it.
    pub downgraded_at: Index,
}

impl Default for State {
    fn default() -> Self {
        Self::empty()
    }
}

impl State {
    /// Makes the state of a cluster before its first entry.
    pub fn empty() -> Self {
        Self {
            mvcc: Mvcc::new(),
            leases: Leases::default(),
            alarms: Alarms::default(),
            members: BTreeMap::new(),
            members_removed: BTreeSet::new(),
            join_tokens: Vec::new(),
            conf: Configuration::default(),
            windows: Windows::default(),
            auth: Auth::default(),
            quotas: Rules::default(),
            authors: Authors::default(),
            cluster_id: 0,
            begins_at: 0,
            predecessors: Vec::new(),
            founding: 0,
            bumps_at_founding: false,
            applied_index: 0,
            applied_term: 0,
            last_entry: None,
            chain_digest: 0,
            feature_level: 0,
            downgraded_at: 0,
        }
    }

    /// Permits or refuses a request that reads this state.
    ///
    /// # Errors
    ///
    /// Those of [`auth::permit`].
    pub fn permit(&self, caller: &Caller, request: &impl Accesses) -> Result<(), Error> {
        auth::permit(&self.auth, &self.leases, caller.as_ref(), request)
    }

    /// Sets the cluster's first voters, unless the state has a configuration already.
    pub fn init_voters(&mut self, voters: impl IntoIterator<Item = MemberId>) {
        if self.conf.is_empty() {
            self.conf = Configuration::founding(voters);
        }
    }

    /// The members as clients see them.
    pub fn listed(&self) -> impl Iterator<Item = &pb::Member> {
        self.members.values().filter(|member| !self.members_removed.contains(&member.id))
    }

    /// Whether `member` was removed and has also left the configuration, so that the cluster no longer needs it.
    pub fn has_left(&self, member: MemberId) -> bool {
        self.members_removed.contains(&member.0) && !self.conf.contains(member)
    }

    /// The voters and learners according to the member list. The leader moves the configuration towards this target.
    pub fn roster(&self) -> Roster {
        let mut roster = Roster::default();
        for member in self.listed() {
            let ids = if member.is_learner { &mut roster.learners } else { &mut roster.voters };
            ids.insert(MemberId(member.id));
        }
        roster
    }

    /// The stored form of everything but the keys and values.
    pub fn to_meta(&self) -> mechipb::StateMeta {
        mechipb::StateMeta {
            applied_index: self.applied_index,
            applied_term: self.applied_term,
            last_entry: self.last_entry,
            revision: self.mvcc.revision(),
            compact_revision: self.mvcc.compact_revision(),
            chain_digest: self.chain_digest,
            content_sum: self.mvcc.content_sum(),
            feature_level: self.feature_level,
            downgraded_at: self.downgraded_at,
            cluster_id: self.cluster_id,
            leases: self.leases.to_meta(),
            alarms: self.alarms.list(pb::AlarmType::None),
            quota_alarms: self.alarms.quota_alarms(),
            members: self.members.values().cloned().collect(),
            windows: self.windows.to_meta(),
            conf_state: Some(self.conf.to_meta()),
            members_removed: self.members_removed.iter().copied().collect(),
            auth: self.auth.to_meta(),
            quota_rules: self.quotas.to_meta(),
            authors: self.authors.to_meta(),
            begins_at: self.begins_at,
            predecessors: self.predecessors.clone(),
            founding: self.founding,
            bumps_at_founding: self.bumps_at_founding,
            join_tokens: self.join_tokens.clone(),
        }
    }

    /// Restores a state from its meta and its restored keys. No key is attached to its lease yet: the caller must call
    /// [`Leases::attach_restored`] with the live keys.
    ///
    /// # Errors
    ///
    /// - [`Fatal::EngineLost`] if the keys are not those that `meta` was stored with.
    /// - [`Fatal::Bug`] if a list in `meta` is malformed.
    pub fn from_meta(meta: mechipb::StateMeta, mvcc: Mvcc) -> Result<Self, Fatal> {
        check_keys_match(&meta, &mvcc)?;

        Ok(Self {
            mvcc,
            leases: Leases::from_meta(meta.leases)?,
            alarms: Alarms::from_meta(meta.alarms, meta.quota_alarms)?,
            members: meta.members.into_iter().map(|member| (member.id, member)).collect(),
            members_removed: meta.members_removed.into_iter().collect(),
            conf: Configuration::from_meta(&meta.conf_state.unwrap_or_default())?,
            windows: Windows::from_meta(meta.windows)?,
            auth: Auth::from_meta(meta.auth)?,
            quotas: Rules::from_meta(meta.quota_rules),
            authors: Authors::from_meta(meta.authors),
            cluster_id: meta.cluster_id,
            begins_at: meta.begins_at,
            predecessors: meta.predecessors,
            founding: meta.founding,
            bumps_at_founding: meta.bumps_at_founding,
            join_tokens: meta.join_tokens,
            applied_index: meta.applied_index,
            applied_term: meta.applied_term,
            last_entry: meta.last_entry,
            chain_digest: meta.chain_digest,
            feature_level: meta.feature_level,
            downgraded_at: meta.downgraded_at,
        })
    }
}

/// Checks that the keys in `mvcc` are those that `meta` was stored with.
fn check_keys_match(meta: &mechipb::StateMeta, mvcc: &Mvcc) -> Result<(), Fatal> {
    let revision = mvcc.revision();
    let compact_revision = mvcc.compact_revision();
    let content_sum = mvcc.content_sum();
    if revision == meta.revision && compact_revision == meta.compact_revision && content_sum == meta.content_sum {
        return Ok(());
    }

    Err(Fatal::EngineLost(format!(
        "applied record {} wants revision {}, compact revision {} and content sum {:016x}, found {revision}, \
         {compact_revision} and {content_sum:016x}",
        meta.applied_index, meta.revision, meta.compact_revision, meta.content_sum
    )))
}
