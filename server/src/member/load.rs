//! Reads a member's data directory.

use super::Surroundings;
use super::bootstrap::Bootstrap;
use super::bootstrap::moved::Addresses;
use super::bootstrap::outdated::{self, Position};
use crate::config::urls::Url;
use crate::config::{Config, memory};
use crate::storage::recovery::{self, Opened, Settings, folder};
use crate::storage::space;
use anyhow::Result;
use mechi_core::apply::state::State;
use mechi_core::limits::{LOG_WINDOW_BYTES_MAX, WAL_RESERVE_SEGMENTS};
use mechi_core::types::MemberId;
use mechi_core::wal::WalOptions;
use mechi_proto::etcdserverpb as pb;

/// While the WAL is opened, its entries may take up to the memory limit divided by this number.
const LOG_SHARE: u64 = 4;

/// One WAL segment may take up to the memory limit divided by this number, because a segment is read into memory whole.
const SEGMENT_SHARE: u64 = 8;

/// A data directory that has been read. Its member does not take part in the cluster yet.
pub struct Loaded {
    pub(super) settings: Settings,
    pub(super) opened: Opened,
    /// How far its WAL reaches, and the number of this start.
    pub position: Position,
}

impl Loaded {
    /// Opens the data directory, and checks the flags against it.
    ///
    /// # Errors
    ///
    /// The directory cannot be used, or the flags contradict it. The message is written for the operator.
    pub fn open(config: &Config, bootstrap: &Bootstrap, surroundings: &Surroundings) -> Result<Self> {
        let settings = settings(config, bootstrap)?;
        let opened = recovery::open(&settings)?;
        tracing::info!(
            boot = opened.boot,
            applied = opened.applied.0,
            revision = opened.state.mvcc.revision(),
            "opened the data directory"
        );

        bootstrap.check(config, &opened.state)?;
        if let Some(tls) = &surroundings.tls {
            let others = peer_urls(&Addresses::new(config), bootstrap.peers(&opened.state));
            tls.set_members(others.iter().flat_map(|(_, urls)| urls));
        }

        let Opened { boot, tail, .. } = &opened;
        let last = tail.entries.last().map_or(tail.before.0, |entry| entry.index);
        let position =
            outdated::with_boot_of_first_refusal(config, Position { boot: *boot, last, term: tail.hard_state.term })?;
        Ok(Self { settings, opened, position })
    }

    /// The replicated state.
    pub fn state(&self) -> &State {
        &self.opened.state
    }
}

/// Pairs the id of each member with the URLs at which to reach it.
pub(super) fn peer_urls<'a>(
    addresses: &Addresses,
    members: impl Iterator<Item = &'a pb::Member>,
) -> Vec<(MemberId, Vec<Url>)> {
    members.map(|member| (MemberId(member.id), addresses.of(member))).collect()
}

/// Derives the settings with which the data directory is opened.
pub fn settings(config: &Config, bootstrap: &Bootstrap) -> Result<Settings> {
    let wal_dir = config.wal_dir.as_ref().unwrap_or(&config.data_dir);
    let segment_bytes = space::segment_bytes(space::size_of(wal_dir).map(|size| size.total));
    let segment_mib_max = (config.memory_limit / SEGMENT_SHARE) >> 20;

    Ok(Settings {
        data_dir: config.data_dir.clone(),
        wal_dir: config.wal_dir.clone(),
        syncs: !config.unsafe_no_fsync,
        identity: bootstrap.identity.clone(),
        founders: bootstrap.members.clone(),
        wal: WalOptions {
            segment_bytes: segment_bytes.min(segment_mib_max << 20),
            reserve_segments: WAL_RESERVE_SEGMENTS,
            memory_bytes: (config.memory_limit / LOG_SHARE).min(LOG_WINDOW_BYTES_MAX as u64),
            new_tag: Some(recovery::wal_tag::random()),
        },
        resident_bytes: config.shares().records,
        memory_bytes: memory::total(),
        machine_boot: folder::machine_boot(),
    })
}
