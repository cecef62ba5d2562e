//! The cluster's side of `mechi join`: it creates tokens, admits machines, and expires tokens.
//!
//! An administrator creates a token and gives it to a new machine. The replicated state holds only a hash of its
//! secret, so any member can check it. The machine sends the token to a peer URL, and one entry both consumes the token
//! and adds the machine ([`admit`]). Apply has no clock, so the leader proposes the expiry of each token.

pub mod admit;
pub mod token;

use crate::auth::random_letters;
use crate::member::handle::MemberHandle;
use mechi_core::auth::Caller;
use mechi_core::outcome::Error;
use mechi_core::types::MemberId;
use mechi_proto::mechi::v1::JoinTokenResponse;
use mechi_proto::mechipb::command::Request;
use mechi_proto::mechipb::{JoinExpire, JoinToken};
use std::time::Duration;
use token::Token;

/// Time between two searches for expired tokens.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

fn now_ms() -> i64 {
    jiff::Timestamp::now().as_millisecond()
}

impl MemberHandle {
    /// Creates a token that is valid for `ttl_ms`.
    pub async fn create_join_token(&self, caller: &Caller, ttl_ms: i64) -> Result<JoinTokenResponse, Error> {
        let tls = self.0.peer_tls.as_ref();
        let authorities = tls.map(|tls| tls.ca_hashes()).unwrap_or_default();
        let token = Token { secret: random_letters()?, authorities };

        let stored =
            JoinToken { hash: token::secret_hash(&token.secret), ttl_ms, expires_ms: now_ms() + ttl_ms, member_id: 0 };
        self.propose(caller, Request::JoinToken(stored)).await?;

        // With TLS, this member offers its own URL only if it can sign the new member's certificates.
        let can_admit = tls.is_none_or(|tls| tls.signs());
        let peer_url = match self.members().into_iter().find(|member| member.id == self.0.member_id) {
            Some(own) if can_admit => own.peer_ur_ls.into_iter().next().unwrap_or_default(),
            _ => String::new(),
        };
        Ok(JoinTokenResponse { header: Some(self.header(0)), token: token.text(), peer_url })
    }

    /// Expires tokens while this member leads; runs until it is dropped.
    pub async fn expire_join_tokens(self) {
        loop {
            tokio::time::sleep(EXPIRY_INTERVAL).await;

            let tokens = self.0.reads.state.read().join_tokens.clone();
            for token in tokens {
                let is_expired = token.expires_ms <= now_ms();
                if self.leads() && is_expired && !self.is_catching_up(token.member_id) {
                    // An error can be ignored, because the next round finds the token and tries again.
                    let _ = self.propose(&Caller::Member, Request::JoinExpire(JoinExpire { token: Some(token) })).await;
                }
            }
        }
    }

    /// Whether a new member is connected, but still receiving the cluster's data. That may take longer than its token
    /// is valid, so the expiry waits.
    fn is_catching_up(&self, id: u64) -> bool {
        let is_unstarted = self.members().iter().any(|member| member.id == id && member.client_ur_ls.is_empty());
        is_unstarted && self.0.peers.active_since(MemberId(id)).is_some()
    }
}
