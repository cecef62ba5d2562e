//! Authentication: which user a call comes from. What that user may do is decided in `mechi_core::auth`.
//!
//! In reading order: [`Credentials`] (what a call brings), [`tokens`], [`jwt`], [`passwords`], [`turns`].

pub mod certified;
pub mod jwt;
pub mod passwords;
pub mod secret;
pub mod tokens;
pub mod turns;

use crate::auth::certified::CertifiedName;
use crate::config::AuthToken;
use crate::limits::TOKEN_BYTES_MAX;
use http::{HeaderMap, HeaderName, HeaderValue};
use jwt::{Jwt, Proof};
use mechi_core::auth::Caller;
use mechi_core::outcome::Error;
use passwords::Passwords;
use ring::rand::{SecureRandom, SystemRandom};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};
use tokens::{Hash, Tokens, hash};

/// Where clients put their token; etcd's JSON gateway uses the second.
const TOKEN: HeaderName = HeaderName::from_static("token");
const AUTHORIZATION: HeaderName = HeaderName::from_static("authorization");
/// What the JSON gateway adds to its calls.
const GATEWAY: HeaderName = HeaderName::from_static("grpcgateway-accept");

/// Letters of a simple token's random part.
const TOKEN_LETTERS: usize = 16;

/// How long a signed token without an end is remembered; then it is verified again.
const REMEMBERED: Duration = Duration::from_secs(3600);

/// How long a token for backups is valid.
const BACKUP_TOKEN_TTL: Duration = Duration::from_secs(300);

/// The credentials of a call.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    token: Option<HeaderValue>,
    certified: Option<CertifiedName>,
    /// The hash of a simple token and the index of its grant, once they were read.
    simple: OnceLock<Option<(Hash, u64)>>,
    /// The hash of a signed token, once it was computed.
    signed: OnceLock<Hash>,
}

impl Credentials {
    /// Reads those of a call; `certified` is the name in its connection's certificate.
    ///
    /// CVE-2018-16886: the gateway's connection has the certificate of the server, not of the client that it speaks for.
    pub fn read(headers: &HeaderMap, certified: Option<&CertifiedName>) -> Self {
        let token = token_in(headers).map(|token| {
            // A token that is too long is as invalid as an empty one, and must not stay in memory with its call.
            let mut token = if token.len() <= TOKEN_BYTES_MAX { token.clone() } else { HeaderValue::from_static("") };
            token.set_sensitive(true);
            token
        });
        let certified = certified.filter(|_| !headers.contains_key(GATEWAY)).cloned();
        Self { token, certified, ..Self::default() }
    }

    /// Whether a later call of the same connection has the same token, and so the same user.
    pub fn are_repeated_in(&self, headers: &HeaderMap) -> bool {
        self.token.is_some() && self.token.as_ref() == token_in(headers)
    }

    /// The token without its scheme; `None` if it is no text.
    pub fn token(&self) -> Option<&str> {
        let token = self.token.as_ref()?.to_str().ok()?;
        Some(token.strip_prefix("Bearer ").unwrap_or(token))
    }
}

fn token_in(headers: &HeaderMap) -> Option<&HeaderValue> {
    headers.get(TOKEN).or_else(|| headers.get(AUTHORIZATION))
}

/// The way in which users prove their identity, and the proofs that this member knows.
#[derive(Debug)]
pub struct Authenticator {
    kind: Kind,
    /// The known proofs.
    pub tokens: Tokens,
    /// Tokens that no log has granted; they are good for snapshots of this member only.
    backup_tokens: Tokens,
    /// Hashes and checks passwords.
    pub passwords: Passwords,
}

#[derive(Clone, Debug)]
enum Kind {
    /// Certificates alone.
    None,
    Simple,
    Jwt(Arc<Jwt>),
}

/// The result of a token lookup.
#[derive(Debug, PartialEq)]
pub enum Found {
    /// The proof of an identity.
    Caller(Caller),
    /// Unknown here; the log's entry at this index may have granted it.
    GrantedAt(u64),
    /// The token is invalid.
    Invalid,
}

/// A token for a user who has given the right password.
#[derive(Debug)]
pub enum NewToken {
    /// It is signed: any member with the key can verify it.
    Signed(String),
    /// Its random part. The hash of it must be granted through the log.
    Random(String),
}

impl Authenticator {
    /// Prepares for `method`; `jwt` has its keys, and `ttl` is that of simple tokens.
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
            Kind::Simple => {
                let index = |(random, index): (&str, &str)| Some((hash(random.as_bytes()), index.parse().ok()?));
                let read = || credentials.token()?.split_once('.').and_then(index);
                let Some((hash, index)) = *credentials.simple.get_or_init(read) else { return Found::Invalid };
                self.tokens.find(&hash, revision).map_or(Found::GrantedAt(index), Found::Caller)
            }
            Kind::Jwt(jwt) => {
                let Some(token) = credentials.token() else { return Found::Invalid };
                let hash = *credentials.signed.get_or_init(|| hash(token.as_bytes()));
                let known = self.tokens.find(&hash, revision);
                let caller = known.or_else(|| self.remember(hash, jwt.verify(token, SystemTime::now())?));
                caller.map_or(Found::Invalid, Found::Caller)
            }
        }
    }

    /// Makes a token for backups from a random part. Its index is never applied, so any other call with it fails like
    /// all calls without a quorum, and then as invalid.
    pub fn grant_for_backups(&self, random: &str, user: &str, revision: u64) -> String {
        let token = format!("{random}.{}", u64::MAX);
        self.backup_tokens.remember(hash(token.as_bytes()), user.into(), revision, BACKUP_TOKEN_TTL);
        token
    }

    /// The user of a token for backups; `revision` is the auth revision now.
    pub fn backup_user(&self, credentials: &Credentials, revision: u64) -> Option<Caller> {
        self.backup_tokens.find(&hash(credentials.token()?.as_bytes()), revision)
    }

    fn remember(&self, hash: Hash, Proof { user, revision, rest }: Proof) -> Option<Caller> {
        let name: Arc<str> = user.into();
        self.tokens.remember(hash, name.clone(), revision, rest.unwrap_or(REMEMBERED).min(REMEMBERED));
        Some(Caller::User { name, revision })
    }

    /// Makes a token for a user whose password was right at `revision`.
    ///
    /// - Errors: `AuthFailed` if this member gives no tokens.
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
    let random = SystemRandom::new();
    let mut text = String::with_capacity(TOKEN_LETTERS);
    while text.len() < TOKEN_LETTERS {
        let mut bytes = [0; 2 * TOKEN_LETTERS];
        random.fill(&mut bytes).map_err(|_| Error::AuthFailed)?;
        // Above the last multiple of 52, some letters would be more frequent.
        let fair = bytes.iter().filter(|byte| **byte < 208).map(|byte| char::from(LETTERS[usize::from(*byte) % 52]));
        text.extend(fair.take(TOKEN_LETTERS - text.len()));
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
