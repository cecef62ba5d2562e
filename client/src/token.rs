//! The user's token. The first call logs in, and a call whose token the server refuses logs in again.
//!
//! No lock is held during a login, so concurrent calls may each request a token. The token that arrives last is kept.

use crate::config::{Config, Credentials, FixedToken};
use crate::connection::Link;
use crate::error::Error;
use crate::kind::Kind;
use http::HeaderValue;
use mechi_proto::etcdserverpb as pb;
use parking_lot::Mutex;
use pb::auth_client::AuthClient;
use tonic::Status;

/// The token, which a client shares with its clones and single-endpoint clients.
#[derive(Debug)]
pub(crate) struct Tokens {
    /// Without credentials the client never logs in, and the token never changes.
    credentials: Option<Credentials>,
    current: Mutex<Token>,
}

#[derive(Clone, Debug, PartialEq)]
enum Token {
    /// The next call logs in, if there are credentials.
    Missing,
    /// Authentication is disabled, but may be enabled later.
    NotNeeded,
    /// Every call carries this token.
    Issued(HeaderValue),
}

impl Tokens {
    /// Takes the fixed token of the configuration, or else its credentials.
    ///
    /// # Errors
    ///
    /// [`Error::Config`] if the fixed token is not a valid HTTP header value.
    pub(crate) fn new(config: &Config) -> Result<Self, Error> {
        let Some(FixedToken(token)) = &config.token else {
            return Ok(Self { credentials: config.credentials.clone(), current: Mutex::new(Token::Missing) });
        };

        let Some(token) = sensitive_header(token) else {
            return Err(Error::Config("the token has a control character".to_owned()));
        };
        Ok(Self { credentials: None, current: Mutex::new(Token::Issued(token)) })
    }

    /// Adds the token to `link`, and logs in first if necessary.
    ///
    /// # Errors
    ///
    /// The status of a failed login.
    pub(crate) async fn attach(&self, link: Link) -> Result<Link, Status> {
        let current = self.current.lock().clone();
        let token = match (current, &self.credentials) {
            (Token::Issued(token), _) => Some(token),
            (Token::NotNeeded, _) | (Token::Missing, None) => None,
            (Token::Missing, Some(credentials)) => {
                let issued = log_in(link.clone(), credentials).await?;
                *self.current.lock() = issued.clone().map_or(Token::NotNeeded, Token::Issued);
                issued
            }
        };
        Ok(Link { token, ..link })
    }

    /// The token that calls carry now.
    pub(crate) fn issued(&self) -> Option<HeaderValue> {
        match &*self.current.lock() {
            Token::Issued(token) => Some(token.clone()),
            Token::Missing | Token::NotNeeded => None,
        }
    }

    /// Handles an error of this `kind` for a request that carried the token `sent`. If the server refused the token and
    /// the client has credentials, discards the token and returns true: a retry will use a new token, and may succeed.
    pub(crate) fn discard_if_refused(&self, sent: Option<&HeaderValue>, kind: Kind) -> bool {
        if self.credentials.is_none() || !kind.is_about_token() {
            return false;
        }

        let sent = sent.cloned().map_or(Token::NotNeeded, Token::Issued);
        let mut current = self.current.lock();
        // Another call may have fetched a newer token already.
        if *current == sent {
            *current = Token::Missing;
        }
        true
    }
}

/// Requests a token. Returns `None` if authentication is disabled.
async fn log_in(link: Link, credentials: &Credentials) -> Result<Option<HeaderValue>, Status> {
    let request = pb::AuthenticateRequest { name: credentials.user.clone(), password: credentials.password.clone() };
    let response = match AuthClient::new(link).authenticate(request).await {
        Ok(response) => response.into_inner(),
        Err(status) if Kind::of(status.message()) == Kind::AuthNotEnabled => return Ok(None),
        Err(status) => return Err(status),
    };

    match sensitive_header(&response.token) {
        Some(token) => Ok(Some(token)),
        None => Err(Status::internal("the server's token is no header")),
    }
}

/// Makes a header's value that `{:?}` does not print.
fn sensitive_header(token: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::try_from(token).ok()?;
    value.set_sensitive(true);
    Some(value)
}
