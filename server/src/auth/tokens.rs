//! The tokens that this member knows, by their hashes.
//!
//! A simple token is granted through the log, so every member learns it. Each member expires it independently, once it
//! has gone unused on that member for its TTL. A signed token needs no table, but is remembered here so that its
//! signature is not verified for each call.
//!
//! Every call looks up its token, so a lookup takes only the read lock, and updates the token's expiry time atomically.

use crate::limits::TOKENS_MAX;
use aws_lc_rs::digest::{SHA256, digest};
use mechi_core::auth::{Caller, TokenEvent};
use parking_lot::RwLock;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// SHA-256 of a token, or of its random part.
pub type Hash = [u8; 32];

/// Hashes a token, so that neither the log nor this table holds it.
pub fn hash(token: &[u8]) -> Hash {
    digest(&SHA256, token).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

/// Simple tokens, and signed tokens whose signature was verified.
#[derive(Debug)]
pub struct Tokens {
    /// How long a simple token is valid after its last use.
    ttl: Duration,
    /// The origin of the times in this table.
    began: Instant,
    known: RwLock<HashMap<Hash, Token>>,
}

#[derive(Debug)]
struct Token {
    user: Arc<str>,
    /// The auth revision in a signed token. `None` for a simple token, which always counts as having the current
    /// revision.
    revision: Option<u64>,
    /// When it expires, in milliseconds since the table was made.
    expires_ms: AtomicU64,
}

impl Tokens {
    /// Makes an empty table.
    pub fn new(ttl: Duration) -> Self {
        Self { ttl, began: Instant::now(), known: RwLock::default() }
    }

    /// The user of a token, unless it has expired; `revision` is the auth revision now.
    pub fn find(&self, hash: &Hash, revision: u64) -> Option<Caller> {
        let known = self.known.read();
        let token = known.get(hash)?;
        let now_ms = self.now_ms();
        if token.expires_ms.load(Relaxed) <= now_ms {
            return None;
        }

        let is_simple = token.revision.is_none();
        if is_simple {
            token.expires_ms.store(now_ms + millis(self.ttl), Relaxed);
        }
        Some(Caller::User { name: token.user.clone(), revision: token.revision.unwrap_or(revision) })
    }

    /// Remembers that a signed token was verified, for at most `lifetime`.
    pub fn remember(&self, hash: Hash, user: Arc<str>, revision: u64, lifetime: Duration) {
        self.insert(hash, user, Some(revision), lifetime);
    }

    /// Adds and removes tokens, according to the `events` of applied raft entries.
    pub fn apply(&self, events: &[TokenEvent]) {
        for event in events {
            match event {
                TokenEvent::Granted { hash, user } => {
                    if let Ok(hash) = hash[..].try_into() {
                        self.insert(hash, user.as_str().into(), None, self.ttl);
                    }
                }
                TokenEvent::Voided { user } => self.known.write().retain(|_, token| *token.user != **user),
                TokenEvent::AllVoided => self.known.write().clear(),
            }
        }
    }

    fn insert(&self, hash: Hash, user: Arc<str>, revision: Option<u64>, lifetime: Duration) {
        let now_ms = self.now_ms();
        let token = Token { user, revision, expires_ms: AtomicU64::new(now_ms + millis(lifetime)) };

        let mut known = self.known.write();
        if known.len() >= TOKENS_MAX {
            make_room(&mut known, now_ms);
        }
        known.insert(hash, token);
    }

    fn now_ms(&self) -> u64 {
        millis(self.began.elapsed())
    }
}

/// Frees at least a sixteenth of a full table. The expired tokens go first, and then those that would expire next.
fn make_room(known: &mut HashMap<Hash, Token>, now_ms: u64) {
    known.retain(|_, token| token.expires_ms.load(Relaxed) > now_ms);

    let kept_max = TOKENS_MAX - TOKENS_MAX / 16;
    if known.len() <= kept_max {
        return;
    }

    let surplus = known.len() - kept_max;
    let mut expiries_ms: Vec<u64> = known.values().map(|token| token.expires_ms.load(Relaxed)).collect();
    let (_, &mut last_evicted_ms, _) = expiries_ms.select_nth_unstable(surplus - 1);
    known.retain(|_, token| token.expires_ms.load(Relaxed) > last_evicted_ms);
}

/// Converts a duration to milliseconds. On overflow it returns half of `u64::MAX`, so that adding the current time to
/// it is still safe.
fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn granted(token: &str, user: &str) -> TokenEvent {
        TokenEvent::Granted { hash: hash(token.as_bytes()).to_vec().into(), user: user.to_owned() }
    }

    fn user(name: &str, revision: u64) -> Option<Caller> {
        Some(Caller::User { name: name.into(), revision })
    }

    #[test]
    fn a_token_belongs_to_its_user_until_it_is_void() {
        let tokens = Tokens::new(Duration::from_secs(300));
        tokens.apply(&[granted("a", "ann"), granted("b", "bob"), granted("c", "bob")]);
        assert_eq!(tokens.find(&hash(b"a"), 7), user("ann", 7));
        assert_eq!(tokens.find(&hash(b"d"), 7), None);
        tokens.apply(&[TokenEvent::Voided { user: "bob".to_owned() }]);
        assert_eq!((tokens.find(&hash(b"b"), 8), tokens.find(&hash(b"c"), 8)), (None, None));
        assert_eq!(tokens.find(&hash(b"a"), 8), user("ann", 8));
        tokens.apply(&[TokenEvent::AllVoided]);
        assert_eq!(tokens.find(&hash(b"a"), 9), None);
    }

    #[test]
    fn a_token_expires_and_a_signed_one_keeps_its_revision() {
        let tokens = Tokens::new(Duration::ZERO);
        tokens.apply(&[granted("a", "ann")]);
        assert_eq!(tokens.find(&hash(b"a"), 1), None);
        tokens.remember(hash(b"b"), "bob".into(), 3, Duration::from_secs(60));
        assert_eq!(tokens.find(&hash(b"b"), 9), user("bob", 3));
    }

    #[test]
    fn a_full_table_evicts_the_least_recently_used_tokens() {
        let tokens = Tokens::new(Duration::from_secs(300));
        for number in 0..TOKENS_MAX as u64 {
            tokens.remember(hash(&number.to_le_bytes()), "ann".into(), 1, Duration::from_secs(60 + number));
        }
        assert_eq!(tokens.known.read().len(), TOKENS_MAX);
        tokens.apply(&[granted("new", "bob")]);
        assert_eq!(tokens.known.read().len(), TOKENS_MAX - TOKENS_MAX / 16 + 1);
        assert_eq!(tokens.find(&hash(&0_u64.to_le_bytes()), 1), None);
        assert!(tokens.find(&hash(&(TOKENS_MAX as u64 - 1).to_le_bytes()), 1).is_some());
        assert!(tokens.find(&hash(b"new"), 1).is_some());
    }
}
