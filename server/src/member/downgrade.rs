//! The cluster's feature level, and how far this member has prepared for a downgrade.

use super::handle::MemberHandle;
use mechi_core::effect::RoleKind;
use mechi_core::feature_level;
use mechi_core::input::Input;
use mechi_core::types::MemberId;
use std::time::Duration;

/// The time between two checks for members that have never started, and so keep the feature level from rising.
const UNSTARTED_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The cluster's feature level.
#[derive(Clone, Copy, Debug)]
pub struct Level {
    /// The feature level in use.
    pub number: u32,
    /// Whether a downgrade is enabled.
    pub is_lowered: bool,
    /// Whether a downgrade is enabled, and the older version can open this member's data and continue its backup.
    pub is_prepared: bool,
}

impl MemberHandle {
    /// The cluster's feature level, as of the applied entries.
    pub fn level(&self) -> Level {
        let leads = self.driver().role().kind == RoleKind::Leader;
        // Only the leader makes the backup.
        let backup_tap = if leads { self.0.tap.as_ref() } else { None };

        let state = self.0.reads.state.read();
        let is_lowered = state.downgraded_at != 0;
        let is_prepared = is_lowered
            && self.0.keeper.checkpoint_index() >= state.downgraded_at
            && backup_tap.is_none_or(|tap| tap.has_copied(state.downgraded_at));
        Level { number: state.feature_level, is_lowered, is_prepared }
    }

    /// Tells the core to assume that a member supports this version's feature level if it has never started. Runs until
    /// it is dropped.
    ///
    /// The level rises only when all members support it. Without this, a founder that never starts would keep the level
    /// too low for membership changes, and so could never be removed. The assumption is safe, because such a member has
    /// no data that an older version must read.
    pub async fn vouch_for_unstarted(self) {
        loop {
            tokio::time::sleep(UNSTARTED_CHECK_INTERVAL).await;
            if self.level().number == feature_level::LEVEL || self.driver().read().await.is_err() {
                continue;
            }

            for member in self.cluster_info().members {
                let id = MemberId(member.id);
                if !member.has_taken_part() && self.0.peers.active_since(id).is_none() {
                    self.driver().feed(Input::Supports { member: id, level: feature_level::LEVEL });
                }
            }
        }
    }
}
