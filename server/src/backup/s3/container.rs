//! Fetches credentials from the agent at `AWS_CONTAINER_CREDENTIALS_FULL_URI`, as for a pod's identity on EKS.
//!
//! object_store can do that, too, but it panics if the file with the agent's token ends in a line break.

use super::transport::Transport;
use crate::backup::limits::CREDENTIALS_MARGIN;
use anyhow::{Context, ensure};
use http::header::AUTHORIZATION;
use jiff::Timestamp;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use object_store::client::{HttpRequestBody, HttpService};
use parking_lot::Mutex;
use serde::Deserialize;
use std::error::Error;
use std::sync::Arc;

/// The agent, and the credentials that it has last issued.
#[derive(Debug)]
pub(super) struct Container {
    url: String,
    token_file: String,
    transport: Transport,
    /// The credentials, and when to fetch new ones.
    issued: Mutex<Option<(Arc<AwsCredential>, Timestamp)>>,
}

/// The agent's response.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Issued {
    access_key_id: String,
    secret_access_key: String,
    token: String,
    expiration: String,
}

impl Container {
    pub(super) fn new(url: &str, token_file: &str, transport: Transport) -> Self {
        Self { url: url.to_owned(), token_file: token_file.to_owned(), transport, issued: Mutex::default() }
    }

    /// Asks the agent. The error keeps its type, so that a transient failure is retried.
    async fn fetch(&self) -> Result<(Arc<AwsCredential>, Timestamp), Box<dyn Error + Send + Sync>> {
        let response = self.transport.call(self.request()?).await?;
        let status = response.status();
        let body = response.into_body().bytes().await?;
        Ok(parse(status, &body).map_err(|error| format!("AWS_CONTAINER_CREDENTIALS_FULL_URI: {error:#}"))?)
    }

    fn request(&self) -> Result<http::Request<HttpRequestBody>, String> {
        let path = &self.token_file;
        let token = std::fs::read_to_string(path).map_err(|error| format!("read {path}: {error}"))?;
        let request = http::Request::get(&self.url).header(AUTHORIZATION, token.trim()).body(HttpRequestBody::empty());
        request.map_err(|error| format!("AWS_CONTAINER_CREDENTIALS_FULL_URI, or the token in {path}: {error}"))
    }
}

fn parse(status: http::StatusCode, body: &[u8]) -> anyhow::Result<(Arc<AwsCredential>, Timestamp)> {
    ensure!(status.is_success(), "status {status}");
    // The parser's message could quote a secret.
    let issued: Issued = serde_json::from_slice(body).ok().context("the response has no credentials")?;

    let renewal = issued.expiration.parse::<Timestamp>()?.checked_sub(CREDENTIALS_MARGIN)?;
    let Issued { access_key_id: key_id, secret_access_key: secret_key, token, .. } = issued;
    Ok((Arc::new(AwsCredential { key_id, secret_key, token: Some(token) }), renewal))
}

#[async_trait::async_trait]
impl CredentialProvider for Container {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        if let Some((credential, renewal)) = &*self.issued.lock()
            && Timestamp::now() < *renewal
        {
            return Ok(credential.clone());
        }

        let issued = self.fetch().await.map_err(|source| object_store::Error::Generic { store: "S3", source })?;
        Ok(self.issued.lock().insert(issued).0.clone())
    }
}
