//! `Debug` implementations for messages that contain a password or a token. They print `(hidden)` instead of the
//! secret.

use crate::mechi::v1::JoinTokenResponse;
use crate::{authpb, etcdserverpb as pb};
use std::fmt::{Debug, Formatter, Result};

/// Returns the text that is printed instead of a secret. An empty secret stays empty.
fn hidden(secret: impl AsRef<[u8]>) -> &'static str {
    if secret.as_ref().is_empty() { "" } else { "(hidden)" }
}

impl Debug for authpb::User {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.debug_struct("User")
            .field("name", &self.name)
            .field("password", &hidden(&self.password))
            .field("roles", &self.roles)
            .field("options", &self.options)
            .finish()
    }
}

impl Debug for pb::AuthenticateRequest {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.debug_struct("AuthenticateRequest")
            .field("name", &self.name)
            .field("password", &hidden(&self.password))
            .finish()
    }
}

impl Debug for pb::AuthenticateResponse {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.debug_struct("AuthenticateResponse")
            .field("header", &self.header)
            .field("token", &hidden(&self.token))
            .finish()
    }
}

impl Debug for pb::AuthUserAddRequest {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.debug_struct("AuthUserAddRequest")
            .field("name", &self.name)
            .field("password", &hidden(&self.password))
            .field("options", &self.options)
            .field("hashed_password", &hidden(&self.hashed_password))
            .finish()
    }
}

impl Debug for pb::AuthUserChangePasswordRequest {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.debug_struct("AuthUserChangePasswordRequest")
            .field("name", &self.name)
            .field("password", &hidden(&self.password))
            .field("hashed_password", &hidden(&self.hashed_password))
            .finish()
    }
}

impl Debug for JoinTokenResponse {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.debug_struct("JoinTokenResponse")
            .field("header", &self.header)
            .field("token", &hidden(&self.token))
            .field("peer_url", &self.peer_url)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// CVE-2021-28235: etcd kept the password in a request that a debug output showed.
    #[test]
    fn no_message_prints_its_secret() {
        let secret = || "hunter2".to_owned();
        let texts = [
            format!("{:?}", JoinTokenResponse { token: secret(), ..Default::default() }),
            format!("{:?}", authpb::User { password: secret().into(), ..Default::default() }),
            format!("{:#?}", pb::AuthenticateRequest { name: "root".into(), password: secret() }),
            format!("{:?}", pb::AuthenticateResponse { header: None, token: secret() }),
            format!("{:?}", pb::AuthUserAddRequest { password: secret(), ..Default::default() }),
            format!("{:?}", pb::AuthUserAddRequest { hashed_password: secret(), ..Default::default() }),
            format!("{:?}", pb::AuthUserChangePasswordRequest { password: secret(), ..Default::default() }),
            format!("{:?}", pb::AuthUserChangePasswordRequest { hashed_password: secret(), ..Default::default() }),
        ];
        for text in texts {
            assert!(text.contains("(hidden)") && !text.contains("hunter2"), "{text}");
        }
    }
}
