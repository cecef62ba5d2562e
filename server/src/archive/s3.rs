//! A bucket of S3 as a target, configured by the `AWS_` variables.

use super::limits::{NAMES_MAX, RETRIES_MAX, SILENCE_MAX};
use super::target::{Listing, Objects};
use super::transport::Transport;
use anyhow::{Context, Result, anyhow, ensure};
use futures_util::{StreamExt, stream};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{Error, ObjectStore, ObjectStoreExt, RetryConfig};
use std::collections::BTreeMap;
use tokio::runtime::Runtime;

/// The variables with addresses.
const ENDPOINTS: [&str; 4] = ["AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL_STS"];

/// The variables of each source of credentials that an operator can name.
const CREDENTIALS: [&[&str]; 5] = [
    &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
    &["AWS_EC2_METADATA_SERVICE_ENDPOINT"],
];

/// The objects below a prefix of a bucket.
pub(super) struct Bucket {
    store: AmazonS3,
    prefix: String,
    /// Runs on the calling threads, so that hashes and TLS do not delay the member's runtime. `None` only in `drop`.
    runtime: Option<Runtime>,
}

impl Bucket {
    pub(super) fn from_environment(bucket: &str, prefix: &str) -> Result<Self> {
        let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
        Self::new(bucket, prefix, std::env::vars_os().map(|(name, value)| (text(name), text(value))))
    }

    /// Checks the variables, and sends nothing. No error shows a value.
    pub(super) fn new(bucket: &str, prefix: &str, variables: impl Iterator<Item = (String, String)>) -> Result<Self> {
        // A value from a file often ends with a line break.
        let trimmed = variables.map(|(name, value)| (name, value.trim().to_owned()));
        let set: BTreeMap<_, _> =
            trimmed.filter(|(name, value)| name.starts_with("AWS_") && !value.is_empty()).collect();
        let is = |name: &str, wanted: &str| set.get(name).is_some_and(|value| value.eq_ignore_ascii_case(wanted));
        // Without any of them, object_store would ask the instance metadata service.
        ensure!(
            CREDENTIALS.iter().any(|names| names.iter().all(|name| set.contains_key(*name)))
                || is("AWS_EC2_METADATA_DISABLED", "false"),
            "there are no credentials for S3: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
             AWS_EC2_METADATA_DISABLED=false for the role of an EC2 instance"
        );
        let mut builder = AmazonS3Builder::new();
        for (name, value) in &set {
            if ENDPOINTS.contains(&name.as_str()) {
                check_endpoint(name, value, is("AWS_ALLOW_HTTP", "true"))?;
            }
            let key = match name.as_str() {
                "AWS_EC2_METADATA_SERVICE_ENDPOINT" => AmazonS3ConfigKey::MetadataEndpoint,
                name => match name.to_ascii_lowercase().parse() {
                    Ok(key) => key,
                    Err(_) => continue,
                },
            };
            let is_plain = name.ends_with("_FILE") || value.bytes().all(|byte| byte.is_ascii_graphic());
            ensure!(is_plain, "{name} has a blank, a line break or a character that is not ASCII");
            builder = builder.with_config(key, value);
        }
        let retry = RetryConfig { max_retries: RETRIES_MAX, retry_timeout: SILENCE_MAX, ..RetryConfig::default() };
        let transport = Transport::new(set.get("AWS_CA_BUNDLE").map(String::as_str)).context("AWS_CA_BUNDLE")?;
        let store = builder.with_bucket_name(bucket).with_retry(retry).with_http_connector(transport).build();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().context("start a runtime")?;
        Ok(Self { store: store.map_err(plain)?, prefix: prefix.to_owned(), runtime: Some(runtime) })
    }

    fn path(&self, path: &str) -> Path {
        Path::from(format!("{}/{path}", self.prefix))
    }

    fn run<T>(&self, work: impl Future<Output = T>) -> T {
        self.runtime.as_ref().expect("it is there until the drop").block_on(work)
    }
}

impl Objects for Bucket {
    fn put(&self, path: &str, bytes: Vec<u8>) -> Result<()> {
        self.run(self.store.put(&self.path(path), bytes.into())).map(drop).map_err(plain)
    }

    fn get(&self, path: &str) -> Result<Option<Vec<u8>>> {
        self.run(async {
            match self.store.get(&self.path(path)).await {
                Err(error @ Error::NotFound { .. }) if !error.to_string().contains("NoSuchBucket") => Ok(None),
                object => Ok(Some(object.map_err(plain)?.bytes().await.map_err(plain)?.into())),
            }
        })
    }

    fn list(&self, folder: &str) -> Result<Listing> {
        let (prefix, mut listing, mut page_token) = (self.path(folder).to_string(), Listing::default(), None);
        let prefix = (!prefix.is_empty()).then(|| format!("{prefix}/"));
        let name = |path: &Path| path.filename().unwrap_or_default().to_owned();
        let mut names = 0;
        loop {
            let options = PaginatedListOptions { delimiter: Some("/".into()), page_token, ..Default::default() };
            let page = self.run(self.store.list_paginated(prefix.as_deref(), options)).map_err(plain)?;
            names += (page.result.common_prefixes.len() + page.result.objects.len()).max(1);
            ensure!(names <= NAMES_MAX, "{folder} has more than {NAMES_MAX} names");
            listing.folders.extend(page.result.common_prefixes.iter().map(name));
            listing.objects.extend(page.result.objects.iter().map(|object| (name(&object.location), object.size)));
            page_token = page.page_token.filter(|token| !token.is_empty());
            if page_token.is_none() {
                return Ok(listing);
            }
        }
    }

    fn remove(&self, paths: &[String]) -> Result<()> {
        let paths: Vec<_> = paths.iter().map(|path| Ok(self.path(path))).collect();
        self.run(async {
            let mut removals = self.store.delete_stream(stream::iter(paths).boxed());
            while let Some(removed) = removals.next().await {
                match removed {
                    Ok(_) | Err(Error::NotFound { .. }) => {}
                    Err(error) => return Err(plain(error)),
                }
            }
            Ok(())
        })
    }
}

impl Drop for Bucket {
    /// A runtime that is just dropped inside another one panics.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn check_endpoint(name: &str, value: &str, allows_http: bool) -> Result<()> {
    let uri = value.parse::<http::Uri>().ok().filter(|_| !value.contains(['@', '?', '#']));
    let parts = uri.as_ref().and_then(|uri| Some((uri.scheme_str()?, uri.host()?)));
    let Some((scheme @ ("http" | "https"), host)) = parts else {
        return Err(anyhow!("{name} must be a URL like https://s3.example.com:9000, without a user or a query"));
    };
    let is_local =
        host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback());
    ensure!(
        scheme == "https" || is_local || allows_http,
        "{name} has no TLS, so the network could read and change the backups: use https, or set AWS_ALLOW_HTTP=true"
    );
    Ok(())
}

/// The text of these errors has their causes already.
fn plain(error: Error) -> anyhow::Error {
    anyhow!("{error}")
}
