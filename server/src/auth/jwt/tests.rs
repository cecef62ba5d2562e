//! Each method signs what it verifies, and nothing else is accepted.

use super::*;
use aws_lc_rs::hmac;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use std::path::PathBuf;

/// A token that OpenSSL has signed with the RSA key, valid until 2100.
const FOREIGN: &str = "\
    eyJ0eXAiOiJKV1QiLCJhbGciOiJSUzI1NiJ9.\
    eyJ1c2VybmFtZSI6ImFubiIsInJldmlzaW9uIjozLjAsImV4cCI6NDEwMjQ0NDgwMH0.\
    VTAVT9TB3SUQC2C-YCFOxfgYt3Eq6JckhetO0nqug0_eBfEfU85zI9XjHgcGb3DEldRbzS6e1kiw5lcGsBvXwqXcieDXNDBGuas2\
    Jpn-7Bg8dXPO3aO3TOqe2so0Rh7ZnwrKGHLj3czb13Qwfd7bOzvf9M7tYgLB7qtnT2cFaQ-eQC-i99jwJ0Qy_jrAbKYy9pLnKK0V\
    H1g52c9EBxOW2adx3aOCJNFOGP3jVlsW3jYwkeYEbmTz3faLL3kLq6pLJgNRyMWKAFoNGcDlWo6UkME4yWfDJmyhLc3dwZyiFa_0\
    KXVA2fDcE7Bqz_gnVRnMGwEb7uZij12lIUOhBPQyYQ";

/// A file beside this one; the keys are for these tests only.
fn key(name: &str) -> Option<PathBuf> {
    Some(Path::new(env!("CARGO_MANIFEST_DIR")).join("src/auth/jwt/keys").join(name))
}

fn load(method: &str, private: Option<&str>, public: Option<&str>) -> Result<Jwt> {
    let (private_key, public_key) = (private.and_then(key), public.and_then(key));
    Jwt::load(&JwtOptions { method: method.to_owned(), private_key, public_key, ttl: Duration::from_secs(300) })
}

fn at(seconds: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(seconds)
}

#[test]
fn a_signed_token_proves_its_user_until_it_expires() {
    let methods = [
        ("HS256", "ed25519.key", None),
        ("HS384", "ed25519.key", None),
        ("HS512", "ed25519.key", None),
        ("RS256", "rsa.key", Some("rsa.pub")),
        ("RS384", "rsa.key", Some("rsa.crt")),
        ("RS512", "rsa.key", Some("rsa.pub")),
        ("PS256", "rsa.key", Some("rsa.pub")),
        ("PS384", "rsa.key", Some("rsa.crt")),
        ("PS512", "rsa.key", Some("rsa.pub")),
        ("ES256", "ec.key", Some("ec.pub")),
        ("EdDSA", "ed25519.key", Some("ed25519.pub")),
    ];
    for (method, private, public) in methods {
        let signer = load(method, Some(private), public).unwrap();
        let token = signer.sign("ann", 7, at(1000)).unwrap();
        let wanted = VerifiedToken { user: "ann".into(), revision: 7, valid_for: Some(Duration::from_secs(299)) };
        assert_eq!(signer.verify(&token, at(1001)), Some(wanted), "{method}");
        assert_eq!(signer.verify(&token, at(1300)), None, "{method}: it has expired");
        if public.is_some() {
            let verifier = load(method, None, public).unwrap();
            assert!(verifier.verify(&token, at(1001)).is_some(), "{method}: with the public key alone");
            assert_eq!(verifier.sign("ann", 7, at(1000)), None, "{method}: a public key signs nothing");
        }
    }
}

#[test]
fn a_token_of_another_program_is_read() {
    let jwt = load("RS256", None, Some("rsa.pub")).unwrap();
    let proof = jwt.verify(FOREIGN, at(1_800_000_000)).unwrap();
    assert_eq!((proof.user.as_str(), proof.revision), ("ann", 3));
}

#[test]
fn a_changed_token_and_one_of_another_method_prove_nothing() {
    let jwt = load("RS256", Some("rsa.key"), None).unwrap();
    let token = jwt.sign("ann", 7, at(1000)).unwrap();
    let (message, signature) = token.rsplit_once('.').unwrap();
    let (header, claims) = message.split_once('.').unwrap();
    let root = BASE64.encode(r#"{"exp":9999999999,"revision":7,"username":"root"}"#);
    let none = BASE64.encode(r#"{"alg":"none"}"#);
    // A client that knows the public key must not pass it off as a common secret.
    let public = std::fs::read(key("rsa.pub").unwrap()).unwrap();
    let weak = format!("{}.{claims}", BASE64.encode(r#"{"alg":"HS256"}"#));
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &public), weak.as_bytes());
    for forged in [
        format!("{header}.{root}.{signature}"),
        format!("{none}.{claims}."),
        format!("{none}.{claims}.{signature}"),
        format!("{weak}.{}", BASE64.encode(tag)),
        message.to_owned(),
        String::new(),
        "..".to_owned(),
    ] {
        assert_eq!(jwt.verify(&forged, at(1000)), None, "{forged}");
    }
    let other = load("PS256", Some("rsa.key"), None).unwrap();
    assert_eq!(other.verify(&token, at(1000)), None);
}

#[test]
fn keys_that_do_not_fit_are_refused_with_the_reason() {
    for (method, private, public, wanted) in [
        ("RS256", None, None, "neither pub-key nor priv-key is given"),
        ("RS256", Some("rsa.key"), Some("ec.pub"), "pub-key and priv-key do not belong together"),
        ("RS256", Some("ec.key"), None, "the key is for another signature method"),
        ("ES256", Some("rsa.pub"), None, "the file has a public key and no private key"),
        ("ES256", None, Some("rsa.key"), "pub-key holds no public key"),
        ("ES384", Some("ec.key"), None, "the key is for another signature method"),
        ("HS256", None, Some("rsa.pub"), "priv-key must name the file with the shared secret"),
        ("EdDSA", Some("missing"), None, "missing"),
        ("ES224", Some("ec.key"), None, "the signature method ES224 is not known"),
    ] {
        let error = format!("{:#}", load(method, private, public).unwrap_err());
        assert!(error.contains(wanted), "{method}: {error}");
    }
}

#[test]
fn a_key_is_never_printed() {
    assert_eq!(
        format!("{:?}", load("HS256", Some("rsa.key"), None).unwrap()),
        "Jwt { keys: Keys(HS256, (hidden)), ttl: 300s }"
    );
}
