//! The replicated alarms: NOSPACE and CORRUPT.
//!
//! An alarm names the member that has the problem, but it restricts the whole cluster until it is lowered.
//!
//! A member lowers the NOSPACE that it has raised itself, but not one that a client has raised. Members of 0.4.0 do not
//! know the difference, so no outcome may depend on it.

use super::Outcomes;
use crate::outcome::Fatal;
use mechi_proto::etcdserverpb as pb;
use pb::AlarmType;
use pb::alarm_request::AlarmAction;
use std::collections::BTreeSet;

/// The raised alarms.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Alarms {
    /// The kind and the member id of each alarm. The kind is never `AlarmType::None`.
    raised: BTreeSet<(AlarmType, u64)>,
    /// The members whose NOSPACE only they themselves have raised.
    for_quota: BTreeSet<u64>,
}

impl Alarms {
    /// Whether any member has raised `kind`.
    pub fn is_raised(&self, kind: AlarmType) -> bool {
        self.raised.range((kind, 0)..=(kind, u64::MAX)).next().is_some()
    }

    /// Whether this member has raised its NOSPACE because of its quota, and no client has raised it since.
    pub fn is_for_quota(&self, member_id: u64) -> bool {
        self.for_quota.contains(&member_id)
    }

    /// The stored form of [`Alarms::is_for_quota`].
    pub(super) fn quota_alarms(&self) -> Vec<u64> {
        self.for_quota.iter().copied().collect()
    }

    /// Lists the alarms of one kind, or all alarms for [`AlarmType::None`].
    pub fn list(&self, kind: AlarmType) -> Vec<pb::AlarmMember> {
        let mut alarms = Vec::new();
        for &(raised_kind, member_id) in &self.raised {
            if kind == AlarmType::None || kind == raised_kind {
                alarms.push(alarm_member(raised_kind, member_id));
            }
        }
        alarms
    }

    /// Lowers the alarms of a removed member, which can no longer do that itself. Returns whether it had any.
    pub(super) fn remove_member(&mut self, member_id: u64) -> bool {
        let count_before = self.raised.len();
        self.raised.retain(|&(_, raised_by)| raised_by != member_id);
        self.for_quota.remove(&member_id);
        self.raised.len() < count_before
    }

    /// Decodes the stored form.
    ///
    /// # Errors
    ///
    /// [`Fatal::Bug`] for an unknown kind. The data has passed its checksum, so corruption cannot be the cause.
    pub fn from_meta(meta: Vec<pb::AlarmMember>, quota_alarms: Vec<u64>) -> Result<Self, Fatal> {
        let mut raised = BTreeSet::new();
        for alarm in meta {
            let kind = AlarmType::try_from(alarm.alarm).unwrap_or(AlarmType::None);
            if kind == AlarmType::None {
                return Err(Fatal::Bug(format!("alarm kind {} is unknown", alarm.alarm)));
            }
            raised.insert((kind, alarm.member_id));
        }
        Ok(Self { raised, for_quota: quota_alarms.into_iter().collect() })
    }

    /// Raises, lowers or lists alarms. `author` is the member that asks for itself, and not for a client.
    ///
    /// The response lists the alarms concerned, as `Alarm` in etcd's `apply/backend.go` and `api/v3alarm/alarms.go` do.
    /// Raising an alarm lists it even if it was raised already. Lowering one lists it only if it was raised.
    pub(super) fn apply(
        &mut self,
        request: &pb::AlarmRequest,
        author: Option<u64>,
        out: &mut Outcomes,
    ) -> pb::AlarmResponse {
        let member_id = request.member_id;
        let action = AlarmAction::try_from(request.action);
        let kind = AlarmType::try_from(request.alarm);

        let mut alarms = Vec::new();
        let mut has_changed = false;
        match (action, kind) {
            (Ok(AlarmAction::Get), Ok(kind)) => alarms = self.list(kind),
            // An unknown action or kind does nothing, and `NONE` can be neither raised nor lowered.
            (Err(_), _) | (_, Err(_) | Ok(AlarmType::None)) => {}
            (Ok(AlarmAction::Activate), Ok(kind)) => {
                has_changed = self.raised.insert((kind, member_id));
                if kind == AlarmType::Nospace && author != Some(member_id) {
                    self.for_quota.remove(&member_id);
                } else if kind == AlarmType::Nospace && has_changed {
                    self.for_quota.insert(member_id);
                }
                alarms.push(alarm_member(kind, member_id));
            }
            (Ok(AlarmAction::Deactivate), Ok(kind)) => {
                has_changed = self.raised.remove(&(kind, member_id));
                if kind == AlarmType::Nospace {
                    self.for_quota.remove(&member_id);
                }
                if has_changed {
                    alarms.push(alarm_member(kind, member_id));
                }
            }
        }

        out.alarms_changed |= has_changed;
        pb::AlarmResponse { header: Some(pb::ResponseHeader::default()), alarms }
    }
}

fn alarm_member(kind: AlarmType, member_id: u64) -> pb::AlarmMember {
    pb::AlarmMember { member_id, alarm: kind.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(alarms: &mut Alarms, action: AlarmAction, member_id: u64, kind: AlarmType) -> (Vec<u64>, bool) {
        let request = pb::AlarmRequest { action: action.into(), member_id, alarm: kind.into() };
        let mut out = Outcomes::default();
        let response = alarms.apply(&request, None, &mut out);
        (response.alarms.iter().map(|alarm| alarm.member_id).collect(), out.alarms_changed)
    }

    #[test]
    fn alarms_are_raised_listed_and_lowered_as_in_etcd() {
        use {AlarmAction::*, AlarmType as Kind};
        let mut alarms = Alarms::default();
        assert_eq!(ask(&mut alarms, Activate, 1, Kind::Nospace), (vec![1], true));
        assert_eq!(ask(&mut alarms, Activate, 1, Kind::Nospace), (vec![1], false));
        assert_eq!(ask(&mut alarms, Activate, 2, Kind::Corrupt), (vec![2], true));
        assert_eq!(ask(&mut alarms, Activate, 3, Kind::None), (vec![], false));
        assert_eq!(ask(&mut alarms, Get, 0, Kind::None), (vec![1, 2], false));
        assert_eq!(ask(&mut alarms, Get, 0, Kind::Corrupt), (vec![2], false));
        assert!(alarms.is_raised(Kind::Corrupt));
        assert_eq!(ask(&mut alarms, Deactivate, 2, Kind::None), (vec![], false), "NONE lowers nothing");
        assert_eq!(ask(&mut alarms, Deactivate, 1, Kind::Corrupt), (vec![], false), "not this member's");
        assert_eq!(ask(&mut alarms, Deactivate, 2, Kind::Corrupt), (vec![2], true));
        assert!(!alarms.is_raised(Kind::Corrupt));
        assert_eq!(Alarms::from_meta(alarms.list(Kind::None), Vec::new()).unwrap(), alarms);
    }

    #[test]
    fn an_alarm_is_for_the_quota_only_while_nobody_but_its_member_has_raised_it() {
        use {AlarmAction::*, AlarmType::*};
        let (own, other, client) = (Some(1), Some(2), Option::None);
        let cases: [(&[_], bool); 8] = [
            (&[(Activate, Nospace, own)], true),
            (&[(Activate, Nospace, own), (Activate, Nospace, own), (Activate, Corrupt, client)], true),
            (&[(Activate, Corrupt, own)], false),
            (&[(Activate, Nospace, client)], false),
            (&[(Activate, Nospace, other)], false),
            (&[(Activate, Nospace, own), (Activate, Nospace, client)], false),
            (&[(Activate, Nospace, client), (Activate, Nospace, own)], false),
            (&[(Activate, Nospace, own), (Deactivate, Nospace, client)], false),
        ];

        for (requests, is_for_quota) in cases {
            let mut alarms = Alarms::default();
            for &(action, kind, author) in requests {
                let request = pb::AlarmRequest { action: action.into(), member_id: 1, alarm: kind.into() };
                alarms.apply(&request, author, &mut Outcomes::default());
            }
            assert_eq!(alarms.is_for_quota(1), is_for_quota, "{requests:?}");
            assert_eq!(Alarms::from_meta(alarms.list(None), alarms.quota_alarms()).unwrap(), alarms);

            alarms.remove_member(1);
            assert_eq!(alarms, Alarms::default());
        }
    }
}
