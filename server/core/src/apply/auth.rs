//! Applies changes of users and roles, and grants of tokens.
//!
//! [`Auth`] makes the actual changes. This module builds the responses, and emits token events. Simple tokens are not
//! part of the replicated state, so each member updates its own table of tokens from these events.

use super::state::State;
use super::{Outcomes, header};
use crate::auth::TokenEvent;
use crate::auth::users::Auth;
use crate::outcome::{Error, Response};
use crate::types::Index;
use mechi_proto::mechipb;

/// Applies a `change` of users or roles that leaves all tokens valid.
pub(super) fn apply_change(
    state: &mut State,
    change: impl FnOnce(&mut Auth) -> Result<(), Error>,
) -> Result<Response, Error> {
    change(&mut state.auth)?;
    Ok(response(state))
}

/// Applies a `change` that deletes the user `name` or replaces its password, and voids that user's tokens.
pub(super) fn apply_credential_change(
    state: &mut State,
    name: &str,
    out: &mut Outcomes,
    change: impl FnOnce(&mut Auth) -> Result<(), Error>,
) -> Result<Response, Error> {
    change(&mut state.auth)?;
    out.token_events.push(TokenEvent::Voided { user: name.to_owned() });
    Ok(response(state))
}

/// Disables authentication, which voids all tokens.
pub(super) fn disable(state: &mut State, out: &mut Outcomes) -> Result<Response, Error> {
    let was_enabled = state.auth.disable();
    if was_enabled {
        out.token_events.push(TokenEvent::AllVoided);
    }
    Ok(response(state))
}

/// Gives a user a token, unless its password has changed since the server checked it.
pub(super) fn grant_token(
    state: &State,
    grant: &mechipb::TokenGrant,
    index: Index,
    out: &mut Outcomes,
) -> Result<Response, Error> {
    let mechipb::TokenGrant { user, hash, auth_revision } = grant;
    state.auth.check_login(user, *auth_revision)?;

    out.token_events.push(TokenEvent::Granted { hash: hash.clone(), user: user.clone() });
    Ok(Response::TokenGranted(index))
}

fn response(state: &State) -> Response {
    Response::Auth(header(state.mvcc.revision()))
}
