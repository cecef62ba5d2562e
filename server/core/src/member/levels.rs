//! Raises the cluster's feature level as soon as every member supports a higher one.
//!
//! Each member announces the level that its version supports. The leader proposes the lowest announced level. Until
//! that proposal is applied, every member refuses the commands that need the new level. See [`crate::feature_level`].

use crate::effect::Role;
use crate::feature_level;
use crate::membership::Configuration;
use crate::types::MemberId;
use mechi_proto::mechipb::{Command, command::Request};
use std::collections::BTreeMap;

/// The cluster's feature level, and the levels that its members support.
pub(super) struct Levels {
    own_id: MemberId,
    /// The cluster's level as of the applied index.
    cluster_level: u32,
    /// The levels that other members have announced since this process began.
    supported: BTreeMap<MemberId, u32>,
    /// The id of this leader's command to raise the level, while its outcome is pending.
    pending_raise_id: Option<u64>,
    /// Whether an operator has lowered the level. If so, the leader does not raise it automatically.
    is_downgraded: bool,
}

impl Levels {
    pub(super) fn new(own_id: MemberId, cluster_level: u32) -> Self {
        Self { own_id, cluster_level, supported: BTreeMap::new(), pending_raise_id: None, is_downgraded: false }
    }

    /// Notes the level that another member supports. After a downgrade, it may be lower than before.
    pub(super) fn set_supported(&mut self, member: MemberId, level: u32) {
        self.supported.insert(member, level);
    }

    /// Notes that an applied entry has raised the cluster's level.
    pub(super) fn raised(&mut self, level: u32) {
        self.cluster_level = self.cluster_level.max(level);
        self.pending_raise_id = None;
        self.is_downgraded = false;
    }

    /// Notes that an applied entry has lowered the cluster's level.
    pub(super) fn lowered(&mut self, level: u32) {
        self.cluster_level = level;
        self.pending_raise_id = None;
        self.is_downgraded = true;
    }

    /// Whether every member can apply a client's command.
    pub(super) fn permits(&self, command: &Command, conf: &Configuration) -> bool {
        match &command.request {
            Some(Request::FeatureLevel(raise)) => self.common_level(conf).is_some_and(|common| common >= raise.level),
            Some(request) => feature_level::needed(request) <= self.cluster_level,
            None => true,
        }
    }

    /// The level to propose, if this member leads and all members support more than the cluster's level.
    pub(super) fn level_to_propose(&self, conf: &Configuration, role: Role) -> Option<u32> {
        let is_at_highest = self.cluster_level >= feature_level::LEVEL;
        if is_at_highest || self.is_downgraded {
            return None;
        }

        if !role.is_established_leader() || self.pending_raise_id.is_some() {
            return None;
        }

        self.common_level(conf).filter(|&level| level > self.cluster_level)
    }

    /// Notes the id of the proposed command that raises the level.
    pub(super) fn proposed(&mut self, id: u64) {
        self.pending_raise_id = Some(id);
    }

    /// Notes that one of the member's own commands was refused or lost. If it was the raise, a tick proposes it again.
    pub(super) fn command_failed(&mut self, id: u64) {
        if self.pending_raise_id == Some(id) {
            self.pending_raise_id = None;
        }
    }

    /// The highest level that all members support.
    fn common_level(&self, conf: &Configuration) -> Option<u32> {
        conf.members().map(|member| self.supported_by(member)).min()
    }

    fn supported_by(&self, member: MemberId) -> u32 {
        if member == self.own_id {
            return feature_level::LEVEL;
        }

        // This version must not propose a level that it does not know itself.
        let announced = self.supported.get(&member).copied().unwrap_or(0);
        announced.min(feature_level::LEVEL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::effect::RoleKind;
    use mechi_proto::mechipb;

    const LEADER: Role = Role { kind: RoleKind::Leader, term: 2, leader: Some(MemberId(1)), settled: true };

    #[test]
    fn the_level_rises_once_every_member_supports_the_next_one() {
        let mut conf = Configuration::founding([1, 2].map(MemberId));
        conf.learners.insert(MemberId(3));
        let mut levels = Levels::new(MemberId(1), 0);
        levels.set_supported(MemberId(2), 1);
        assert_eq!(levels.level_to_propose(&conf, LEADER), None, "the learner has said nothing");
        levels.set_supported(MemberId(3), 7);
        assert_eq!(levels.level_to_propose(&conf, LEADER), Some(1));
        assert_eq!(levels.level_to_propose(&conf, Role { settled: false, ..LEADER }), None);
        assert_eq!(levels.level_to_propose(&conf, Role { kind: RoleKind::Follower, ..LEADER }), None);
        levels.set_supported(MemberId(2), 0);
        assert_eq!(levels.level_to_propose(&conf, LEADER), None, "it was downgraded");
        levels.set_supported(MemberId(2), 1);
        levels.proposed(9);
        assert_eq!(levels.level_to_propose(&conf, LEADER), None);
        levels.command_failed(9);
        assert_eq!(levels.level_to_propose(&conf, LEADER), Some(1), "again");
        levels.raised(1);
        assert_eq!(levels.level_to_propose(&conf, LEADER), None);
    }

    #[test]
    fn a_new_command_is_refused_until_the_cluster_has_its_level() {
        let (conf, mut levels) = (Configuration::founding([MemberId(1)]), Levels::new(MemberId(1), 0));
        let enable = command(Request::AuthEnable(Default::default()));
        assert!(levels.permits(&command(Request::Put(Default::default())), &conf));
        assert!(!levels.permits(&enable, &conf));
        levels.raised(1);
        assert!(levels.permits(&enable, &conf));
    }

    #[test]
    fn a_lowered_level_rises_only_on_request_and_if_all_members_support_it() {
        let (conf, mut levels) = (Configuration::founding([1, 2].map(MemberId)), Levels::new(MemberId(1), 5));
        let raise = command(Request::FeatureLevel(mechipb::FeatureLevel { level: 5 }));
        levels.lowered(0);
        assert!(!levels.permits(&raise, &conf));
        levels.set_supported(MemberId(2), 5);
        assert!(levels.permits(&raise, &conf));
        assert_eq!(levels.level_to_propose(&conf, LEADER), None);
    }

    fn command(request: Request) -> Command {
        Command { request: Some(request), ..Command::default() }
    }
}
