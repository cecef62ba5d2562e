//! The member's side of the Auth service: it identifies callers, grants tokens, and reads users and roles.

use super::handle::MemberHandle;
use crate::auth::password_queue::Applicant;
use crate::auth::secret::Secret;
use crate::auth::tokens::hash;
use crate::auth::{Credentials, Found, NewToken};
use crate::limits::LOGIN_ATTEMPTS_MAX;
use mechi_core::auth::Caller;
use mechi_core::auth::access::Accesses;
use mechi_core::auth::users::Auth;
use mechi_core::outcome::{Error, Response};
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mechipb::{TokenGrant, command::Request};
use std::sync::atomic::Ordering::{Acquire, Relaxed};

impl MemberHandle {
    /// Finds out which user a call comes from; the caller is anonymous while authentication is disabled.
    ///
    /// # Errors
    ///
    /// `InvalidAuthToken`, and the errors of a linearizable read.
    pub async fn identify(&self, credentials: &Credentials) -> Result<Caller, Error> {
        // The token may be so new that this member has not applied its grant yet. In that case, catch up and try once
        // more.
        for _ in 0..2 {
            let revision = self.0.progress.auth_revision.load(Relaxed);
            let is_auth_disabled = revision == 0;
            if is_auth_disabled {
                return Ok(Caller::Anonymous);
            }

            // Load the index before the lookup: all tokens granted up to it are then in the table.
            let applied = self.0.progress.applied_index.load(Acquire);
            match self.0.authenticator.identify(credentials, revision) {
                Found::Caller(caller) => return Ok(caller),
                Found::GrantedAt(index) if index > applied => Box::pin(self.linearize()).await?,
                Found::GrantedAt(_) | Found::Invalid => break,
            }
        }
        Err(Error::InvalidAuthToken)
    }

    /// Returns the user of a backup-only token that this member has issued (see [`Self::log_in`]).
    pub fn backup_user(&self, credentials: &Credentials) -> Option<Caller> {
        self.0.authenticator.backup_user(credentials, self.0.progress.auth_revision.load(Relaxed))
    }

    /// Gives a token to a user who knows the password.
    ///
    /// A backup must be possible even if the cluster cannot commit the grant of a token. In that case, the password of
    /// a user who may save snapshots is checked against this member's local state. Unless tokens are signed (JWT), the
    /// resulting token is valid only for backups.
    ///
    /// # Errors
    ///
    /// `AuthNotEnabled`, `AuthFailed`, `NoPasswordUser`, or `TooManyRequests` if too many others log in.
    pub async fn log_in(&self, applicant: Applicant<'_>, password: Secret<String>) -> Result<String, Error> {
        let may_save_snapshot = || {
            let state = self.0.reads.state.read();
            let caller = Caller::User { name: applicant.user.into(), revision: state.auth.revision() };
            state.permit(&caller, &pb::SnapshotRequest {}).is_ok()
        };

        let had_leader_recently = self.has_leader_for_streams();
        if had_leader_recently || !may_save_snapshot() {
            match self.log_in_to_cluster(applicant, &password).await {
                // The grant could not be committed, for example because the disk is full. Fall back to the local check.
                Err(Error::Timeout | Error::NoLeader) if may_save_snapshot() => {}
                token => return token,
            }
        }

        // This member may have missed a change of the password. Only on its own machine may the old one still count.
        if applicant.address.is_some_and(|address| !address.ip().to_canonical().is_loopback()) {
            self.linearize().await?;
        }

        let revision = self.check_password(applicant, &password).await?;
        Ok(match self.0.authenticator.new_token(applicant.user, revision)? {
            NewToken::Signed(token) => token,
            NewToken::Random(random) => self.0.authenticator.grant_for_backups(&random, applicant.user, revision),
        })
    }

    /// Checks the password, and returns the auth revision of the state against which it was checked.
    async fn check_password(&self, applicant: Applicant<'_>, password: &Secret<String>) -> Result<u64, Error> {
        let (revision, record) = {
            let state = self.0.reads.state.read();
            if !state.auth.is_enabled() {
                return Err(Error::AuthNotEnabled);
            }
            (state.auth.revision(), state.auth.users().get(applicant.user).map(|user| user.record.clone()))
        };

        // The check runs even if there is no hash to compare with, so that timing does not reveal which users exist.
        let no_password = record.as_ref().is_some_and(|record| record.options.unwrap_or_default().no_password);
        let stored_hash = if no_password { None } else { record.map(|record| record.password) };
        let is_right = self.0.authenticator.passwords.check(applicant, password.clone(), stored_hash).await?;

        if no_password {
            return Err(Error::NoPasswordUser);
        }
        if is_right { Ok(revision) } else { Err(Error::AuthFailed) }
    }

    /// Catches up with the leader, checks the password, and returns a token that every member accepts.
    async fn log_in_to_cluster(&self, applicant: Applicant<'_>, password: &Secret<String>) -> Result<String, Error> {
        let user = applicant.user;
        self.linearize().await?;

        for _ in 0..LOGIN_ATTEMPTS_MAX {
            let revision = self.check_password(applicant, password).await?;
            let random = match self.0.authenticator.new_token(user, revision)? {
                NewToken::Signed(token) => return Ok(token),
                NewToken::Random(random) => random,
            };

            // The other members learn of a simple token through the log.
            let hash = hash(random.as_bytes()).to_vec().into();
            let grant = TokenGrant { user: user.to_owned(), hash, auth_revision: revision };
            match self.propose(&Caller::Anonymous, Request::TokenGrant(grant)).await {
                Ok(Response::TokenGranted(index)) => return Ok(format!("{random}.{index}")),
                // Users or roles have changed since the check, perhaps the password too.
                Err(Error::AuthOldRevision) => {}
                Ok(_) => return Err(Error::AuthFailed),
                Err(error) => return Err(error),
            }
        }
        Err(Error::AuthFailed)
    }

    /// Checks the caller's permission, then hashes the password: unauthorized requests must not cost CPU time.
    pub async fn hash_password(
        &self,
        caller: &Caller,
        request: &impl Accesses,
        applicant: Applicant<'_>,
        password: Secret<String>,
    ) -> Result<String, Error> {
        if self.may_refuse(caller) {
            // Another member may just have made the caller an administrator, so catch up first.
            self.linearize().await?;
            self.permit(caller, request)?;
        }
        self.0.authenticator.passwords.hash(applicant, password).await
    }

    /// Reads users and roles linearizably. Returns the header for the response, and the result of `read`.
    pub async fn read_users<T>(
        &self,
        caller: &Caller,
        request: &impl Accesses,
        read: impl FnOnce(&Auth) -> Result<T, Error>,
    ) -> Result<(Option<pb::ResponseHeader>, T), Error> {
        self.linearize().await?;

        let state = self.0.reads.state.read();
        state.permit(caller, request)?;
        let found = read(&state.auth)?;
        Ok((Some(self.header(state.mvcc.revision())), found))
    }
}
