//! Raises and lowers the cluster's feature level; see [`crate::feature_level`].
//!
//! A downgrade lowers the level while the members still run the newer version. It is refused if the state contains
//! anything that the older version would lose. The log may still contain entries which that version cannot read, so
//! [`State::downgraded_at`] records the last such entry. A snapshot must cover that entry before the older version
//! starts.

use super::state::State;
use super::{Answered, Outcomes};
use crate::auth::users::Auth;
use crate::feature_level;
use crate::outcome::{Error, Fatal, Response};
use crate::types::Index;
use crate::types::stamp::Stamp;
use mechi_proto::mechipb::command::Request;

/// Raises the level, which also ends a downgrade.
///
/// # Errors
///
/// [`Fatal::TooOld`] if this version does not support the level.
pub(super) fn raise(state: &mut State, level: u32, out: &mut Outcomes) -> Answered<Response> {
    if level > feature_level::LEVEL {
        return Err(Fatal::TooOld { needed: level });
    }

    if level > state.feature_level {
        state.feature_level = level;
        state.downgraded_at = 0;
        out.feature_level = Some(level);
        out.is_downgrade = false;
    }
    Ok(Ok(Response::Internal))
}

/// Lowers the level. `index` is the raft index of the entry that requests the downgrade.
///
/// # Errors
///
/// [`Error::NotCapable`] if `level` is not lower than the present one, or if the state has an obstacle.
pub(super) fn lower(state: &mut State, level: u32, index: Index, out: &mut Outcomes) -> Result<Response, Error> {
    if level >= state.feature_level || has_obstacle(state, level) {
        return Err(Error::NotCapable);
    }

    // Reset the auth revision: it is part of the digest that members compare, and the older version does not have it.
    if level < feature_level::USERS {
        state.auth = Auth::default();
    }
    // Stop stamping changes with an author and a time. If the new level supports stamps, stamping resumes with the next
    // command.
    state.mvcc.set_stamp(Stamp::default());

    state.feature_level = level;
    state.downgraded_at = index;
    out.feature_level = Some(level);
    out.is_downgrade = true;
    Ok(Response::Internal)
}

/// Whether a version with this `level` would lose a part of the state.
///
/// The cases below [`feature_level::DOWNGRADE_TARGET_MIN`] let a stored entry have the outcome that it first had.
fn has_obstacle(state: &State, level: u32) -> bool {
    let has_users_or_roles = !state.auth.users().is_empty() || !state.auth.roles().is_empty();
    let has_changed_members = !state.members_removed.is_empty() || state.begins_at != 0;

    let features = [
        (feature_level::USERS, has_users_or_roles),
        (feature_level::MEMBERSHIP, has_changed_members),
        (feature_level::JOIN_TOKENS, !state.join_tokens.is_empty()),
        (feature_level::QUOTA_RULES, !state.quotas.is_empty()),
    ];
    features.into_iter().any(|(needed, is_used)| is_used && level < needed)
}

/// Whether a request needs a higher level than the cluster has after a downgrade. This happens if the request was
/// proposed before the downgrade was applied.
pub(super) fn is_too_new(state: &State, request: &Request) -> bool {
    state.downgraded_at != 0 && feature_level::needed(request) > state.feature_level
}
