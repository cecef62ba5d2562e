//! Join tokens: each adds one member, and removes it again if it does not start in time.

use super::state::State;
use super::{Outcomes, member};
use crate::limits::JOIN_TOKENS_MAX;
use crate::outcome::{Error, Response};
use crate::types::MemberId;
use mechi_proto::mechipb::{Join, JoinExpire, JoinToken};

impl State {
    /// The position of the token with this hash.
    ///
    /// - Errors: `InvalidJoinToken` if it is unknown, used or expired.
    pub fn usable_join_token(&self, hash: &[u8], now_ms: i64) -> Result<usize, Error> {
        let is_usable = |token: &JoinToken| token.hash == hash && token.member_id == 0 && now_ms < token.expires_ms;
        self.join_tokens.iter().position(is_usable).ok_or(Error::InvalidJoinToken)
    }
}

pub(super) fn create(state: &mut State, token: &JoinToken) -> Result<Response, Error> {
    if state.join_tokens.len() >= JOIN_TOKENS_MAX {
        return Err(Error::TooManyJoinTokens);
    }
    state.join_tokens.push(token.clone());
    Ok(Response::Internal)
}

/// Adds the member. If that is refused, the token stays unused.
pub(super) fn join(state: &mut State, join: &Join, out: &mut Outcomes) -> Result<Response, Error> {
    let position = state.usable_join_token(&join.token_hash, join.now_ms)?;
    let add = join.add.clone().unwrap_or_default();
    member::add(state, &add, out)?;
    let token = &mut state.join_tokens[position];
    token.member_id = add.member.unwrap_or_default().id;
    token.expires_ms = join.now_ms.saturating_add(token.ttl_ms);
    Ok(Response::Internal)
}

pub(super) fn expire(state: &mut State, expire: &JoinExpire, out: &mut Outcomes) -> Result<Response, Error> {
    let position = state.join_tokens.iter().position(|token| Some(token) == expire.token.as_ref());
    let id = state.join_tokens.remove(position.ok_or(Error::InvalidJoinToken)?).member_id;
    let is_unstarted = state.listed().any(|member| member.id == id && member.client_ur_ls.is_empty());
    if is_unstarted && !state.conf.is_voter(MemberId(id)) {
        return member::remove(state, id, out);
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
        state.found([MemberId(1)]);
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
