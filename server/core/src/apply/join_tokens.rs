//! Join tokens, with which a new member adds itself to the cluster.
//!
//! A token adds one member. If that member then does not start in time, the token's expiry removes it again, so that a
//! failed join leaves nothing behind. A token therefore has two phases, each with its own deadline: it is unused while
//! its `member_id` is 0, and used once it records the id of the member that it added.
//!
//! Apply has no clock. The time of a join comes with its command, and an expiry is a command of its own.

use super::state::State;
use super::{Outcomes, members};
use crate::limits::JOIN_TOKENS_MAX;
use crate::outcome::{Error, Response};
use crate::types::MemberId;
use mechi_proto::mechipb::{Join, JoinExpire, JoinToken};

impl State {
    /// The position in [`State::join_tokens`] of the token with this hash.
    ///
    /// # Errors
    ///
    /// [`Error::InvalidJoinToken`] if the token is unknown, used or expired.
    pub fn usable_join_token(&self, hash: &[u8], now_ms: i64) -> Result<usize, Error> {
        let is_usable = |token: &JoinToken| token.member_id == 0 && now_ms < token.expires_ms;
        let position = self.join_tokens.iter().position(|token| token.hash == hash && is_usable(token));
        position.ok_or(Error::InvalidJoinToken)
    }
}

/// Stores a new token.
pub(super) fn create(state: &mut State, token: &JoinToken) -> Result<Response, Error> {
    if state.join_tokens.len() >= JOIN_TOKENS_MAX {
        return Err(Error::TooManyJoinTokens);
    }
    state.join_tokens.push(token.clone());
    Ok(Response::Internal)
}

/// Uses a token to add a member. If the addition is refused, the token stays unused.
pub(super) fn join(state: &mut State, join: &Join, out: &mut Outcomes) -> Result<Response, Error> {
    let position = state.usable_join_token(&join.token_hash, join.now_ms)?;
    let add = join.add.clone().unwrap_or_default();
    members::add(state, &add, out)?;

    // The new member has the token's whole TTL to start.
    let token = &mut state.join_tokens[position];
    token.member_id = add.member.unwrap_or_default().id;
    token.expires_ms = join.now_ms.saturating_add(token.ttl_ms);
    Ok(Response::Internal)
}

/// Drops an expired token. If the token added a member that has not started, removes the member, too.
pub(super) fn expire(state: &mut State, expire: &JoinExpire, out: &mut Outcomes) -> Result<Response, Error> {
    // The whole token must match. If it was used after the expiry had been proposed, it has a new deadline and stays.
    let position = state.join_tokens.iter().position(|token| Some(token) == expire.token.as_ref());
    let position = position.ok_or(Error::InvalidJoinToken)?;
    let id = state.join_tokens.remove(position).member_id;

    // A member publishes its client URLs when it starts.
    let is_unstarted = state.listed().any(|member| member.id == id && member.client_ur_ls.is_empty());
    if is_unstarted && !state.conf.is_voter(MemberId(id)) {
        return members::remove(state, id, out);
    }
    Ok(Response::Internal)
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_proto::etcdserverpb::Member;
    use mechi_proto::mechipb::MemberAdd;

    /// A cluster of member 1, with a token that expires at 100.
    fn cluster() -> State {
        let mut state = State::empty();
        state.members.insert(1, Member { id: 1, ..Member::default() });
        state.init_voters([MemberId(1)]);
        create(&mut state, &JoinToken { hash: "hash".into(), ttl_ms: 100, expires_ms: 100, member_id: 0 }).unwrap();
        state
    }

    fn join_as(state: &mut State, id: u64, now_ms: i64) -> Result<Response, Error> {
        let add = Some(MemberAdd { member: Some(Member { id, ..Member::default() }), learners_max: 0 });
        join(state, &Join { token_hash: "hash".into(), add, now_ms }, &mut Outcomes::default())
    }

    #[test]
    fn a_token_adds_one_member_before_it_expires() {
        let mut state = cluster();
        assert_eq!(join_as(&mut state, 2, 100), Err(Error::InvalidJoinToken));
        assert_eq!(join_as(&mut state, 1, 99), Err(Error::MemberExists));
        assert_eq!(join_as(&mut state, 2, 99), Ok(Response::Internal));
        assert_eq!(join_as(&mut state, 3, 99), Err(Error::InvalidJoinToken));
    }

    #[test]
    fn an_expired_token_removes_only_a_member_that_did_not_start_in_time() {
        for (has_started, members) in [(false, 1), (true, 2)] {
            let mut state = cluster();
            let unused = JoinExpire { token: state.join_tokens.first().cloned() };
            join_as(&mut state, 2, 99).unwrap();
            assert_eq!(expire(&mut state, &unused, &mut Outcomes::default()), Err(Error::InvalidJoinToken));
            state.members.get_mut(&2).unwrap().client_ur_ls.extend(has_started.then(String::new));
            let used = JoinExpire { token: state.join_tokens.first().cloned() };
            expire(&mut state, &used, &mut Outcomes::default()).unwrap();
            assert_eq!((state.listed().count(), state.join_tokens.len()), (members, 0));
        }
    }
}
