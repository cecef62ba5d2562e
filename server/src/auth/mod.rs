//! Authentication: which user a call comes from. What that user may do is decided in `mechi_core::auth`.
//!
//! The user is identified by the call's token or, if there is none, by the connection's certificate. A member accepts
//! one of two kinds of token:
//! - A *simple* token is `<random letters>.<index>`. The raft entry at that index grants the token, and contains the
//!   hash of the letters. A member that does not know a token can therefore tell from the index whether it has yet to
//!   apply the grant.
//! - A *signed* token is a JWT, which any member with the key can verify.
//!
//! In reading order: [`Credentials`] (what a call brings), [`tokens`], [`jwt`], [`passwords`], [`password_queue`].

pub mod certified;
pub mod jwt;
pub mod passwords;
pub mod secret;
pub mod tokens;
pub mod password_queue;

use crate::auth::certified::CertifiedName;
use crate::config::AuthToken;
use crate::limits::TOKEN_BYTES_MAX;
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use http::{HeaderMap, HeaderName, HeaderValue};
use jwt::{Jwt, VerifiedToken};
use mechi_core::auth::Caller;
use mechi_core::outcome::Error;
use passwords::Passwords;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};
use tokens::{Hash, Tokens, hash};

/// The two headers that can carry a token. etcd's JSON gateway uses `authorization`.
const TOKEN: HeaderName = HeaderName::from_static("token");
const AUTHORIZATION: HeaderName = HeaderName::from_static("authorization");

/// A header that identifies calls from the JSON gateway.
const GATEWAY: HeaderName = HeaderName::from_static("grpcgateway-accept");

/// The number of letters in a simple token's random part.
const TOKEN_LETTERS: usize = 16;

/// How long a signed token is remembered at most; then it is verified again.
const REVERIFY_INTERVAL: Duration = Duration::from_secs(3600);

/// How long a token for backups is valid.
const BACKUP_TOKEN_TTL: Duration = Duration::from_secs(300);

/// The credentials of a call.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    token: Option<HeaderValue>,
    certified: Option<CertifiedName>,
    /// Caches the result of parsing `token` as a simple token, which is `None` if it is malformed.
    simple: OnceLock<Option<SimpleToken>>,
    /// The hash of a signed token, once it was computed.
    signed: OnceLock<Hash>,
}

/// A parsed simple token.
#[derive(Clone, Copy, Debug)]
struct SimpleToken {
    /// The hash of its random part.
    hash: Hash,
    /// The index of the entry that has granted it.
    grant_index: u64,
}

impl SimpleToken {
    fn parse(token: &str) -> Option<Self> {
        let (random, index) = token.split_once('.')?;
        Some(Self { hash: hash(random.as_bytes()), grant_index: index.parse().ok()? })
    }
}

impl Credentials {
    /// Reads the credentials of a call; `certified` is the name in its connection's certificate.
    pub fn read(headers: &HeaderMap, certified: Option<&CertifiedName>) -> Self {
        let token = token_in(headers).map(|token| {
            // Replace an oversized token with an empty token. Both are invalid, but the empty token takes no memory
            // while the call runs.
            let mut token = if token.len() <= TOKEN_BYTES_MAX { token.clone() } else { HeaderValue::from_static("") };
            token.set_sensitive(true);
            token
        });

        // The gateway's connection has the certificate of the server, not of the client that it speaks for
        // (CVE-2018-16886).
        let certified = match certified {
            Some(name) if !headers.contains_key(GATEWAY) => Some(name.clone()),
            _ => None,
        };
        Self { token, certified, ..Self::default() }
    }

    /// Whether a later call of the same connection has the same token, and so the same user.
    pub fn are_repeated_in(&self, headers: &HeaderMap) -> bool {
        self.token.is_some() && self.token.as_ref() == token_in(headers)
    }

    /// The token without its `Bearer ` prefix; `None` if it is missing or is not ASCII text.
    pub fn token(&self) -> Option<&str> {
        let token = self.token.as_ref()?.to_str().ok()?;
        Some(token.strip_prefix("Bearer ").unwrap_or(token))
    }
}

fn token_in(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get(TOKEN).or_else(|| headers.get(AUTHORIZATION))
}

/// Identifies the users of calls, and issues their tokens.
#[derive(Debug)]
pub struct Authenticator {
    kind: Kind,
    /// The tokens that this member knows.
    pub tokens: Tokens,
    /// Tokens that were issued locally, without a raft entry. They only permit fetching a snapshot from this member.
    backup_tokens: Tokens,
    /// Hashes and checks passwords.
    pub passwords: Passwords,
}

/// The kind of token that this member takes.
#[derive(Clone, Debug)]
enum Kind {
    /// No tokens are accepted. Users are identified only by their certificates.
    None,
    Simple,
    Jwt(Arc<Jwt>),
}

/// The result of a token lookup.
#[derive(Debug, PartialEq)]
pub enum Found {
    /// The caller has been identified.
    Caller(Caller),
    /// This member does not know the token, but the raft entry at this index may grant it.
    GrantedAt(u64),
    /// The token is invalid.
    Invalid,
}

/// A token for a user who has given the right password.
#[derive(Debug)]
pub enum NewToken {
    /// It is signed: any member with the key can verify it.
    Signed(String),
    /// The random part of a simple token. It becomes valid once a raft entry has granted its hash.
    Random(String),
}

impl Authenticator {
    /// Creates an authenticator for `method`. `jwt` holds the keys for signed tokens, and `ttl` is the lifetime of
    /// simple tokens.
    pub fn new(method: &AuthToken, jwt: Option<Arc<Jwt>>, ttl: Duration, bcrypt_cost: u32) -> Self {
        let kind = match (method, jwt) {
            (AuthToken::Jwt(_), Some(jwt)) => Kind::Jwt(jwt),
            (AuthToken::Simple, _) => Kind::Simple,
            (AuthToken::None | AuthToken::Jwt(_), _) => Kind::None,
        };
        Self { kind, tokens: Tokens::new(ttl), backup_tokens: Tokens::new(ttl), passwords: Passwords::new(bcrypt_cost) }
    }

    /// Finds the user of a call; `revision` is the auth revision now.
    pub fn identify(&self, credentials: &Credentials, revision: u64) -> Found {
        if credentials.token.is_none() {
            return Found::Caller(match &credentials.certified {
                Some(CertifiedName(name)) => Caller::User { name: name.clone(), revision },
                None => Caller::Anonymous,
            });
        }

        match &self.kind {
            Kind::None => Found::Invalid,
            Kind::Simple => self.identify_simple(credentials, revision),
            Kind::Jwt(jwt) => self.identify_signed(jwt, credentials, revision).map_or(Found::Invalid, Found::Caller),
        }
    }

    fn identify_simple(&self, credentials: &Credentials, revision: u64) -> Found {
        let parsed = credentials.simple.get_or_init(|| SimpleToken::parse(credentials.token()?));
        let Some(token) = parsed else { return Found::Invalid };

        match self.tokens.find(&token.hash, revision) {
            Some(caller) => Found::Caller(caller),
            None => Found::GrantedAt(token.grant_index),
        }
    }

    /// Finds a signed token among the known ones, or else verifies and remembers it.
    fn identify_signed(&self, jwt: &Jwt, credentials: &Credentials, current_revision: u64) -> Option<Caller> {
        let token = credentials.token()?;
        let token_hash = *credentials.signed.get_or_init(|| hash(token.as_bytes()));
        if let Some(caller) = self.tokens.find(&token_hash, current_revision) {
            return Some(caller);
        }

        let VerifiedToken { user, revision, valid_for } = jwt.verify(token, SystemTime::now())?;
        let name: Arc<str> = user.into();
        let remembered_for = valid_for.unwrap_or(REVERIFY_INTERVAL).min(REVERIFY_INTERVAL);
        self.tokens.remember(token_hash, name.clone(), revision, remembered_for);
        Some(Caller::User { name, revision })
    }

    /// Makes a token that only permits backups. It has the form of a simple token, with an index that is never applied.
    /// Any other call with this token therefore fails: it waits for a quorum, and then finds the token invalid.
    pub fn grant_for_backups(&self, random: &str, user: &str, revision: u64) -> String {
        let token = format!("{random}.{}", u64::MAX);
        self.backup_tokens.remember(hash(token.as_bytes()), user.into(), revision, BACKUP_TOKEN_TTL);
        token
    }

    /// The user of a token for backups; `revision` is the auth revision now.
    pub fn backup_user(&self, credentials: &Credentials, revision: u64) -> Option<Caller> {
        self.backup_tokens.find(&hash(credentials.token()?.as_bytes()), revision)
    }

    /// Makes a token for a user whose password was right at `revision`.
    ///
    /// # Errors
    ///
    /// `AuthFailed` if this member gives no tokens.
    pub fn new_token(&self, user: &str, revision: u64) -> Result<NewToken, Error> {
        match &self.kind {
            Kind::None => Err(Error::AuthFailed),
            Kind::Simple => Ok(NewToken::Random(random_letters()?)),
            Kind::Jwt(jwt) => {
                jwt.sign(user, revision, SystemTime::now()).map(NewToken::Signed).ok_or(Error::AuthFailed)
            }
        }
    }
}

/// Unguessable letters: 91 bits of randomness.
pub(crate) fn random_letters() -> Result<String, Error> {
    const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
    // Bytes at or above this multiple of 52 are discarded, because they would make some letters more likely than
    // others.
    const UNBIASED_BYTES: usize = 4 * LETTERS.len();

    let random = SystemRandom::new();
    let mut text = String::with_capacity(TOKEN_LETTERS);
    while text.len() < TOKEN_LETTERS {
        let mut bytes = [0_u8; 2 * TOKEN_LETTERS];
        random.fill(&mut bytes).map_err(|_| Error::AuthFailed)?;

        for byte in bytes.map(usize::from) {
            if byte < UNBIASED_BYTES && text.len() < TOKEN_LETTERS {
                text.push(char::from(LETTERS[byte % LETTERS.len()]));
            }
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use mechi_core::auth::TokenEvent;
    use std::collections::BTreeSet;

    fn simple() -> Authenticator {
        let (tokens, passwords) = (Tokens::new(Duration::from_secs(300)), Passwords::new(4));
        Authenticator { kind: Kind::Simple, tokens, backup_tokens: Tokens::new(Duration::ZERO), passwords }
    }

    fn credentials(headers: &[(&'static str, &'static str)], certified: Option<&str>) -> Credentials {
        let headers =
            headers.iter().map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)));
        let certified = certified.map(|name| CertifiedName(name.into()));
        Credentials::read(&headers.collect(), certified.as_ref())
    }

    fn user(name: &str) -> Found {
        Found::Caller(Caller::User { name: name.into(), revision: 5 })
    }

    #[test]
    fn a_token_takes_precedence_over_a_certificate() {
        let auth = simple();
        let hash = hash(b"abc").to_vec().into();
        auth.tokens.apply(&[TokenEvent::Granted { hash, user: "ann".to_owned() }]);
        for (headers, certified, wanted) in [
            (&[("token", "abc.17")][..], None, user("ann")),
            (&[("authorization", "abc.17")], None, user("ann")),
            (&[("authorization", "Bearer abc.17")], None, user("ann")),
            (&[("token", "abc.17")], Some("bob"), user("ann")),
            (&[("token", "wrong.17"), ("authorization", "abc.17")], Some("bob"), Found::GrantedAt(17)),
            (&[("token", "wrong")], Some("bob"), Found::Invalid),
            (&[("token", "abc.x")], None, Found::Invalid),
            (&[], Some("bob"), user("bob")),
            (&[], Some(""), user("")),
            (&[], None, Found::Caller(Caller::Anonymous)),
            // CVE-2018-16886
            (&[("grpcgateway-accept", "*/*")], Some("server"), Found::Caller(Caller::Anonymous)),
        ] {
            assert_eq!(auth.identify(&credentials(headers, certified), 5), wanted, "{headers:?} {certified:?}");
        }
    }

    #[test]
    fn credentials_are_not_printed() {
        let text = format!("{:?}", credentials(&[("authorization", "Bearer abc.17")], None));
        assert!(!text.contains("abc"), "{text}");
    }

    #[test]
    fn tokens_are_random_letters() {
        let all: BTreeSet<String> = (0..1000).map(|_| random_letters().unwrap()).collect();
        assert_eq!(all.len(), 1000);
        assert!(all.iter().all(|token| token.len() == 16 && token.bytes().all(|byte| byte.is_ascii_alphabetic())));
    }
}
