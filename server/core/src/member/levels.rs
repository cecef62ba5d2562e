//! Raises the cluster's feature level as soon as every member supports a higher one.

use crate::conf::Configuration;
use crate::effect::{Role, RoleKind};
use crate::feature;
use crate::types::MemberId;
use mechi_proto::mechipb::{Command, command::Request};
use std::collections::BTreeMap;

/// The cluster's feature level, and those that its members support.
pub(super) struct Levels {
    own: MemberId,
    /// As of the applied entries.
    cluster: u32,
    /// The levels that other members have announced since this process began; 0 for a member that announced none.
    supported: BTreeMap<MemberId, u32>,
    /// The id of the open proposal to raise the level.
    proposal: Option<u64>,
    /// An operator has lowered the level, and only an operator raises it again.
    is_held: bool,
}

impl Levels {
    pub(super) fn new(own: MemberId, cluster: u32) -> Self {
        Self { own, cluster, supported: BTreeMap::new(), proposal: None, is_held: false }
    }

    /// Takes the level that another member supports. It may be lower than before, after a downgrade.
    pub(super) fn told(&mut self, member: MemberId, level: u32) {
        self.supported.insert(member, level);
    }

    /// The cluster's level has risen.
    pub(super) fn rose(&mut self, level: u32) {
        (self.cluster, self.proposal, self.is_held) = (self.cluster.max(level), None, false);
    }

    /// The cluster's level was lowered.
    pub(super) fn fell(&mut self, level: u32) {
        (self.cluster, self.proposal, self.is_held) = (level, None, true);
    }

    /// Whether every member can apply a client's command.
    pub(super) fn permit(&self, command: &Command, conf: &Configuration) -> bool {
        match &command.request {
            Some(Request::FeatureLevel(raise)) => self.common(conf) >= Some(raise.level),
            request => request.as_ref().is_none_or(|request| feature::needed(request) <= self.cluster),
        }
    }

    /// The level to propose, if this member leads and all members support more than the cluster's level.
    pub(super) fn wanted(&self, conf: &Configuration, role: Role) -> Option<u32> {
        if self.cluster >= feature::LEVEL || self.proposal.is_some() || !role.settled || role.kind != RoleKind::Leader {
            return None;
        }
        self.common(conf).filter(|level| *level > self.cluster && !self.is_held)
    }

    /// The highest level that all members support.
    fn common(&self, conf: &Configuration) -> Option<u32> {
        conf.members().map(|member| self.supports(member)).min()
    }

    /// The command that raises the level is on its way.
    pub(super) fn proposed(&mut self, id: u64) {
        self.proposal = Some(id);
    }

    /// This command of the leader was refused, or its outcome is unknown.
    pub(super) fn undone(&mut self, id: u64) {
        self.proposal.take_if(|proposal| *proposal == id);
    }

    fn supports(&self, member: MemberId) -> u32 {
        if member == self.own {
            return feature::LEVEL;
        }
        // Levels that this version does not know cannot be proposed by it.
        self.supported.get(&member).map_or(0, |level| (*level).min(feature::LEVEL))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_proto::mechipb;

    const LEADER: Role = Role { kind: RoleKind::Leader, term: 2, leader: Some(MemberId(1)), settled: true };

    #[test]
    fn the_level_rises_once_every_member_supports_the_next_one() {
        let mut conf = Configuration::founding([1, 2].map(MemberId));
        conf.learners.insert(MemberId(3));
        let mut levels = Levels::new(MemberId(1), 0);
        levels.told(MemberId(2), 1);
        assert_eq!(levels.wanted(&conf, LEADER), None, "the learner has said nothing");
        levels.told(MemberId(3), 7);
        assert_eq!(levels.wanted(&conf, LEADER), Some(1));
        assert_eq!(levels.wanted(&conf, Role { settled: false, ..LEADER }), None);
        assert_eq!(levels.wanted(&conf, Role { kind: RoleKind::Follower, ..LEADER }), None);
        levels.told(MemberId(2), 0);
        assert_eq!(levels.wanted(&conf, LEADER), None, "it was downgraded");
        levels.told(MemberId(2), 1);
        levels.proposed(9);
        assert_eq!(levels.wanted(&conf, LEADER), None);
        levels.undone(9);
        assert_eq!(levels.wanted(&conf, LEADER), Some(1), "again");
        levels.rose(1);
        assert_eq!(levels.wanted(&conf, LEADER), None);
    }

    #[test]
    fn a_new_command_is_refused_until_the_cluster_has_its_level() {
        let (conf, mut levels) = (Configuration::founding([MemberId(1)]), Levels::new(MemberId(1), 0));
        let enable = command(Request::AuthEnable(Default::default()));
        assert!(levels.permit(&command(Request::Put(Default::default())), &conf));
        assert!(!levels.permit(&enable, &conf));
        levels.rose(1);
        assert!(levels.permit(&enable, &conf));
    }

    #[test]
    fn a_lowered_level_rises_only_on_request_and_if_all_members_support_it() {
        let (conf, mut levels) = (Configuration::founding([1, 2].map(MemberId)), Levels::new(MemberId(1), 5));
        let raise = command(Request::FeatureLevel(mechipb::FeatureLevel { level: 5 }));
        levels.fell(0);
        assert!(!levels.permit(&raise, &conf));
        levels.told(MemberId(2), 5);
        assert!(levels.permit(&raise, &conf));
        assert_eq!(levels.wanted(&conf, LEADER), None);
    }

    fn command(request: Request) -> Command {
        Command { request: Some(request), ..Command::default() }
    }
}
