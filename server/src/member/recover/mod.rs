//! Begins a new cluster with the data of one member, after a majority of the old one was lost for good.
//!
//! The recovery appends one entry to the member's log, and marks the whole log as committed. Entries after the old
//! commit index are kept, because they may be acknowledged writes. The new entry resets the cluster: it assigns a new
//! cluster id, makes this member the only member, and records the old cluster as a predecessor.
//!
//! Two clusters must never accept writes to the same data. So [`Stopped::check_lost`] first makes sure that the old one
//! cannot go on, and the new cluster stops old members that return (`bootstrap/succession.rs`).

mod guard;

use crate::config::Config;
use crate::etcd_files::RESTORE_BUMP;
use crate::member::bootstrap::notes::Note;
use crate::member::bootstrap::{Bootstrap, moved};
use crate::member::peer_info::PROCESS;
use crate::member::{identity, settings};
use crate::storage::recovery::identity::Identity;
use crate::storage::recovery::{self, Opened, founders};
use crate::tls::Tls;
use anyhow::{Context, Result, ensure};
use mechi_core::apply::bump_to_clock;
use mechi_core::command;
use mechi_core::feature_level;
use mechi_core::types::entry::{Entry, EntryKind, HardState};
use mechi_core::types::{Index, Term};
use mechi_core::wal::record::Record;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::{Batch, ClusterReset, Command, FeatureLevel, command::Request};

/// A stopped member's data directory.
pub struct Stopped {
    identity: Identity,
    opened: Opened,
}

/// How far a member's log reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reach {
    /// The term of the last entry.
    pub term: Term,
    /// The last entry.
    pub last: Index,
    /// The last entry that is known to be committed.
    pub committed: Index,
}

impl Reach {
    /// Reads the log of a stopped member, and writes nothing.
    ///
    /// # Errors
    ///
    /// The directory is in use, or its log is damaged.
    pub fn read(config: &Config, bootstrap: &Bootstrap) -> Result<Self> {
        let log = recovery::read_log(&settings(config, bootstrap)?)?;
        let committed = log.hard_state.commit.max(log.first_index.saturating_sub(1)).min(log.last_index);
        Ok(Self { term: log.last_term, last: log.last_index, committed })
    }
}

impl Stopped {
    /// Opens the directory; no member can use it meanwhile.
    ///
    /// # Errors
    ///
    /// The directory is in use, damaged, or holds no member.
    pub fn open(config: &Config, bootstrap: &Bootstrap) -> Result<Self> {
        let opened = recovery::open(&settings(config, bootstrap)?)?;
        ensure!(
            !opened.state.members.is_empty(),
            "data directory {} holds no cluster's data",
            config.data_dir.display()
        );
        Ok(Self { identity: bootstrap.identity.clone(), opened })
    }

    /// How far its log reaches.
    pub fn reach(&self) -> Reach {
        let (committed, committed_term) = self.opened.applied;
        match self.opened.tail.entries.last() {
            Some(entry) => Reach { term: entry.term, last: entry.index, committed },
            None => Reach { term: committed_term, last: committed, committed },
        }
    }

    /// The members of its cluster, without this one.
    pub fn others(&self) -> Vec<pb::Member> {
        let others = self.opened.state.listed().filter(|member| member.id != self.identity.member_id);
        others.cloned().collect()
    }

    /// Whether a recovery is unnecessary, because this is the cluster's only member and no other is being added.
    ///
    /// A member that has moved to new URLs is not considered alone. Its directory may be a copy, whose original could
    /// start again at the old URLs.
    pub fn is_alone(&self, config: &Config) -> Result<bool> {
        let state = &self.opened.state;
        if self.may_be_adding_member()? || state.members.len() != 1 {
            return Ok(false);
        }
        let Some(own) = state.members.get(&self.identity.member_id) else { return Ok(false) };

        let has_moved = !moved::former_urls(config, own).is_empty();
        let is_recovery_interrupted = state.cluster_id != self.identity.cluster_id;
        Ok(!has_moved && !is_recovery_interrupted && !Note::Removed.is_in(&config.data_dir)?)
    }

    /// Whether an entry that is not applied yet adds a member, or changes the configuration.
    fn may_be_adding_member(&self) -> Result<bool> {
        let Opened { state, tail, .. } = &self.opened;
        let adds = |command: &Command| matches!(command.request, Some(Request::MemberAdd(_) | Request::Join(_)));

        let mut is_adding = false;
        for entry in tail.entries.iter().filter(|entry| entry.index > state.applied_index && !entry.data.is_empty()) {
            if entry.kind != EntryKind::Normal || command::decode(&entry.data)?.commands.iter().any(adds) {
                is_adding = true;
            }
        }
        Ok(is_adding)
    }

    /// Makes this member the only one of a new cluster. Returns the cluster's id.
    ///
    /// An interrupted call is safe to repeat. The identity file gets the new cluster id before the log does, and the
    /// member refuses to start while the two differ.
    pub fn begin_anew(self) -> Result<u64> {
        let reach = self.reach();
        let Self { identity: old, opened } = self;
        let Opened { disk, mut wal, state, boot, tail, locks, .. } = opened;
        let member = old.member_id;

        // Write the new cluster id to the founders' file and the identity file.
        let cluster_id = identity::recovered_cluster_id(old.cluster_id, reach.last, *PROCESS);
        let own = state.members.get(&member).cloned().unwrap_or_default();
        founders::store(&disk, cluster_id, &[own])?;
        Identity { cluster_id, voters: vec![member], ..old }.store(&disk)?;

        // Make the entry that resets the cluster, in a term of its own.
        let raise_level = Request::FeatureLevel(FeatureLevel { level: feature_level::LEVEL });
        let wall_ms = jiff::Timestamp::now().as_millisecond();
        let bump_revision = bump_to_clock(state.mvcc.revision(), wall_ms).max(RESTORE_BUMP);
        let reset = Request::ClusterReset(ClusterReset { cluster_id, member_id: member, bump_revision, wall_ms });
        let commands = [raise_level, reset].map(|request| Command {
            internal: true,
            request: Some(request),
            ..Command::default()
        });
        let batch = Batch { member, boot, number: 1, commands: commands.into(), ..Batch::default() };
        let term = tail.hard_state.term.max(reach.term) + 1;
        let entry = Entry { index: reach.last + 1, term, kind: EntryKind::Normal, data: command::encode(&batch) };

        // Append it as committed, which also commits all entries before it.
        let hard_state = HardState { term, vote: 0, commit: entry.index };
        wal.append(&[Record::Entry(entry), Record::HardState(hard_state)])?;
        wal.sync()?;
        wal.mark()?;

        Note::Removed.remove(disk.root())?;
        drop(locks);
        Ok(cluster_id)
    }
}

/// Refuses `--force-new-cluster` on a member without data that would become part of a larger cluster.
pub fn check_flags(config: &Config) -> Result<()> {
    let lists_others = config.initial_cluster.as_ref().is_ok_and(|members| members.len() > 1);
    let is_lone_founder = !config.joins && config.discovery.is_none() && !lists_others;

    let needs_data = config.forces_new_cluster && !is_lone_founder;
    ensure!(
        !needs_data || !recovery::is_blank(&config.data_dir)?,
        "--force-new-cluster begins a cluster of one member with that member's data, but data directory {} holds none. \
         To recover a cluster, name the directory with its data. To start a new member, remove the flag",
        config.data_dir.display()
    );
    Ok(())
}

/// Recovers for `--force-new-cluster`, unless an earlier start has done so. Returns the identity to start with.
///
/// # Errors
///
/// The old cluster runs, or may run. The member then does not start at all, since its clients expect the new cluster.
pub async fn forced(config: &Config, bootstrap: Bootstrap, tls: Option<&Tls>) -> Result<Bootstrap> {
    if Note::Forced.is_in(&config.data_dir)? {
        tracing::warn!(
            "--force-new-cluster has acted at an earlier start, and this member stays in the cluster that it began \
             then: remove the flag. It acts again only after a start without it"
        );
        return Ok(bootstrap);
    }

    let stopped = Stopped::open(config, &bootstrap)?;
    if stopped.is_alone(config)? {
        tracing::warn!(
            "--force-new-cluster: this member is the only one of its cluster already, and continues as it is"
        );
        return Ok(bootstrap);
    }

    stopped.check_lost(config, &bootstrap, tls).await.context("--force-new-cluster is refused")?;
    let cluster = stopped.begin_anew()?;
    tracing::warn!(
        cluster = format!("{cluster:x}"),
        lost = "writes that only other members hold",
        "--force-new-cluster: began a new cluster with this member alone"
    );

    Bootstrap::find(config, tls).await
}

/// Records whether this start has `--force-new-cluster`. Call it before other members can be added, so that a restart
/// with the flag still set does not remove them again.
pub fn record_force_flag(config: &Config) -> Result<()> {
    let data_dir = &config.data_dir;
    if !config.forces_new_cluster {
        return Note::Forced.remove(data_dir);
    }

    let is_noted = Note::Forced.is_in(data_dir)?;
    if is_noted { Ok(()) } else { Note::Forced.write(data_dir, "--force-new-cluster has acted") }
}
