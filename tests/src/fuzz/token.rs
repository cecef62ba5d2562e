//! Tokens as clients send them: simple ones, signed ones, and arbitrary claims under a valid signature.

use super::parts::{REPAIRED, join, split};
use aws_lc_rs::hmac;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use http::{HeaderMap, HeaderValue};
use mechi_core::auth::{Caller, TokenEvent};
use mechi_server::auth::jwt::Jwt;
use mechi_server::auth::tokens::hash;
use mechi_server::auth::{Authenticator, Credentials, Found};
use mechi_server::config::{AuthToken, JwtOptions};
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

/// The random part of the one simple token that is granted.
const GRANTED: &str = "abcdefghijklmnop";

const HEADER: &str = r#"{"alg":"HS256","typ":"JWT"}"#;
const TTL: Duration = Duration::from_secs(300);

/// The options of signed tokens, their verifier, and the common secret. Any file will do as a secret.
static SIGNED: LazyLock<(JwtOptions, Arc<Jwt>, hmac::Key)> = LazyLock::new(|| {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../server/src/auth/jwt/keys/ed25519.key");
    let key = hmac::Key::new(hmac::HMAC_SHA256, &std::fs::read(&file).expect("the key is in the repository"));
    let options = JwtOptions { method: "HS256".to_owned(), public_key: None, private_key: Some(file), ttl: TTL };
    let jwt = Arc::new(Jwt::load(&options).expect("it is a secret"));
    (options, jwt, key)
});

/// Identifies the sender of a token. With `REPAIRED`, two parts are header and claims and get a signature; else the first
/// part is the token.
///
/// - Panics: a token proves a user although it was neither granted nor signed, or one whom its claims do not name.
pub fn token(input: &[u8]) {
    is_signed(input);
}

pub(super) fn is_signed(input: &[u8]) -> bool {
    let (input, (options, jwt, key)) = (split(input, 2), &*SIGNED);
    let token = match input.parts[..] {
        [header, claims] if input.flags & REPAIRED != 0 => sign(header, claims).into_bytes(),
        [token, ..] => token.to_vec(),
        [] => return false,
    };
    let Ok(value) = HeaderValue::from_bytes(&token) else { return false };
    let headers = HeaderMap::from_iter([(http::header::AUTHORIZATION, value)]);
    let token = token.strip_prefix(b"Bearer ").unwrap_or(&token);
    let user = |authenticator: &Authenticator| match authenticator.identify(&Credentials::read(&headers, None), 5) {
        Found::Caller(Caller::User { name, .. }) => Some(name),
        Found::Caller(other) => panic!("a token proves {other:?}"),
        Found::GrantedAt(_) | Found::Invalid => None,
    };

    let simple = Authenticator::new(&AuthToken::Simple, None, TTL, 4);
    simple.tokens.apply(&[TokenEvent::Granted { hash: hash(GRANTED.as_bytes()).to_vec().into(), user: "ann".into() }]);
    assert!(user(&simple).is_none() || token.starts_with(format!("{GRANTED}.").as_bytes()), "it was not granted");

    let signed = Authenticator::new(&AuthToken::Jwt(options.clone()), Some(jwt.clone()), TTL, 4);
    let Some(name) = user(&signed) else { return false };
    let (message, signature) =
        str::from_utf8(token).ok().and_then(|token| token.rsplit_once('.')).expect("three parts");
    hmac::verify(key, message.as_bytes(), &BASE64.decode(signature).expect("base64")).expect("it is signed");
    let claims = BASE64.decode(message.split_once('.').expect("three parts").1).expect("base64");
    // The server skips unknown claims, which may hold what this reader refuses.
    if let Ok(claims) = serde_json::from_slice::<serde_json::Value>(&claims) {
        assert_eq!(claims["username"], *name);
    }
    true
}

fn sign(header: &[u8], claims: &[u8]) -> String {
    let message = format!("{}.{}", BASE64.encode(header), BASE64.encode(claims));
    format!("{message}.{}", BASE64.encode(hmac::sign(&SIGNED.2, message.as_bytes())))
}

/// The generated inputs of the corpus.
pub(super) fn inputs() -> Vec<(String, Vec<u8>)> {
    let claims = r#"{"exp":4102444800,"revision":3,"username":"ann"}"#;
    let whole = |token: String| join(0, [token.as_bytes()]);
    let repaired = |header: &str, claims: &str| join(REPAIRED, [header.as_bytes(), claims.as_bytes()]);
    let inputs = [
        ("simple", whole(format!("{GRANTED}.17"))),
        ("bearer", whole(format!("Bearer {GRANTED}.18446744073709551615"))),
        ("signed", whole(sign(HEADER.as_bytes(), claims.as_bytes()))),
        ("claims", repaired(HEADER, claims)),
        ("floats", repaired(HEADER, r#"{"exp":1e300,"nbf":-1.5,"revision":1e19,"username":"\u00e4","aud":[{}]}"#)),
        ("no-method", repaired(r#"{"alg":"none"}"#, claims)),
    ];
    inputs.map(|(name, input)| (name.to_owned(), input)).into()
}
