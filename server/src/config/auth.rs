//! `--auth-token`: how users prove their identity.

use super::value::parse_duration;
use mechi_pki::jwt;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// The default lifetime of a signed token, as in etcd.
const JWT_TTL: Duration = Duration::from_secs(300);

/// How users prove their identity after they have given their password.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AuthToken {
    /// With a random token that every member knows.
    #[default]
    Simple,
    /// With a signed token.
    Jwt(JwtOptions),
    /// Not at all: only certificates identify users.
    None,
}

/// The options of signed tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtOptions {
    /// The signature method, as JSON Web Tokens name it.
    pub method: String,
    /// The file with the public key.
    pub public_key: Option<PathBuf>,
    /// The file with the private key or the shared secret.
    pub private_key: Option<PathBuf>,
    /// How long a token is valid.
    pub ttl: Duration,
}

impl AuthToken {
    /// Parses the flag's value. Also returns the names of unknown options, which are ignored with a warning, as in
    /// etcd.
    ///
    /// # Errors
    ///
    /// The kind or an option is invalid. The message names the flag.
    pub(super) fn read(text: &str) -> Result<(Self, Vec<String>), String> {
        let mut parts = text.split(',');
        let kind = parts.next().unwrap_or_default();

        let mut options = BTreeMap::new();
        for part in parts {
            let Some((name, value)) = part.split_once('=').filter(|(_, value)| !value.contains('=')) else {
                return Err(format!("--auth-token: {part:?} is not an option of the form name=value"));
            };
            if options.insert(name, value).is_some() {
                return Err(format!("--auth-token has the option {name} twice"));
            }
        }

        match kind {
            "simple" => Ok((Self::Simple, Vec::new())),
            "" => Ok((Self::None, Vec::new())),
            "jwt" => {
                let jwt = JwtOptions::take(&mut options)?;
                let unknown = options.into_keys().map(str::to_owned).collect();
                Ok((Self::Jwt(jwt), unknown))
            }
            _ => Err(format!("--auth-token must be 'simple' or begin with 'jwt' (set to {kind:?})")),
        }
    }

    /// The kind, for the log.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Simple => "simple",
            Self::Jwt(_) => "jwt",
            Self::None => "",
        }
    }
}

impl JwtOptions {
    /// Reads the known options, and removes them from `options`. An empty value counts as not set.
    fn take(options: &mut BTreeMap<&str, &str>) -> Result<Self, String> {
        let mut take = |name| options.remove(name).filter(|value| !value.is_empty());

        let method = take("sign-method").unwrap_or_default().to_owned();
        if !jwt::knows(&method) {
            return Err(format!(
                "--auth-token=jwt needs sign-method=METHOD, one of HS256, HS384, HS512, RS256, RS384, RS512, PS256, \
                 PS384, PS512, ES256, ES384, EdDSA (set to {method:?})"
            ));
        }

        let ttl = match take("ttl") {
            None => JWT_TTL,
            Some(text) => parse_ttl(text)?,
        };
        let public_key = take("pub-key").map(PathBuf::from);
        let private_key = take("priv-key").map(PathBuf::from);
        Ok(Self { method, public_key, private_key, ttl })
    }
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    match parse_duration(text) {
        Some(nanos) if nanos > 0 => Ok(Duration::from_nanos(nanos.unsigned_abs())),
        _ => Err(format!("--auth-token: ttl={text} is not a positive duration")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_options_of_signed_tokens_are_read() {
        let text = "jwt,pub-key=/a.pub,priv-key=/a,sign-method=ES256,ttl=10m,colour=red";
        let options = JwtOptions {
            method: "ES256".into(),
            public_key: Some("/a.pub".into()),
            private_key: Some("/a".into()),
            ttl: Duration::from_secs(600),
        };
        assert_eq!(AuthToken::read(text), Ok((AuthToken::Jwt(options), vec!["colour".to_owned()])));
        assert_eq!(AuthToken::read("simple"), Ok((AuthToken::Simple, Vec::new())));
        assert_eq!(AuthToken::read(""), Ok((AuthToken::None, Vec::new())));
    }

    #[test]
    fn invalid_token_options_are_refused_with_the_reason() {
        for (text, wanted) in [
            ("simpel", "must be 'simple' or begin with 'jwt'"),
            ("jwt", "needs sign-method=METHOD"),
            ("jwt,sign-method=none", "set to \"none\""),
            ("jwt,sign-method", "is not an option of the form name=value"),
            ("jwt,ttl=1m,ttl=2m", "has the option ttl twice"),
            ("jwt,sign-method=ES256,ttl=-1s", "is not a positive duration"),
        ] {
            let refused = AuthToken::read(text).unwrap_err();
            assert!(refused.contains(wanted), "{text}: {refused}");
        }
    }
}
