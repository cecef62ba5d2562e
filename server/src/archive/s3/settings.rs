//! The `AWS_` variables, read as AWS's SDKs read them.

use super::transport::{Transport, is_local};
use anyhow::{Context, Result, anyhow, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderMap, Uri};
use hyper_util::client::proxy::matcher::Matcher;
use md5::{Digest, Md5};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::{ClientOptions, RetryConfig};
use std::collections::BTreeMap;
use std::net::IpAddr;

/// The variables with the address of S3; the first one that is set counts.
const S3_ENDPOINTS: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];

/// The same for STS.
const STS_ENDPOINTS: [&str; 2] = ["AWS_ENDPOINT_URL_STS", "AWS_ENDPOINT_URL"];

/// The variables of each source of credentials that an operator can name.
const CREDENTIALS: [&[&str]; 5] = [
    &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
    &["AWS_EC2_METADATA_SERVICE_ENDPOINT"],
];

/// The other variables that object_store gets. It knows more, which have no effect on Mechi's requests.
const PASSED: [&str; 15] = [
    "AWS_SESSION_TOKEN",
    "AWS_TOKEN",
    "AWS_ROLE_SESSION_NAME",
    "AWS_METADATA_ENDPOINT",
    "AWS_IMDSV1_FALLBACK",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
    "AWS_SERVER_SIDE_ENCRYPTION",
    "AWS_SSE_KMS_KEY_ID",
    "AWS_SSE_BUCKET_KEY_ENABLED",
    "AWS_SSE_CUSTOMER_KEY_BASE64",
    "AWS_CHECKSUM_ALGORITHM",
    "AWS_UNSIGNED_PAYLOAD",
    "AWS_SKIP_SIGNATURE",
    "AWS_REQUEST_PAYER",
];

/// A configured client of one bucket.
pub(super) struct Client {
    pub(super) store: AmazonS3,
    /// Makes stores that share the credentials and connections of `store`; `None` if uploads carry no `Content-MD5`.
    upload_builder: Option<AmazonS3Builder>,
}

impl Client {
    /// A store that sends the `Content-MD5` of `bytes`. Object Lock demands a checksum, and this one is widely known.
    ///
    /// AWS refuses the header unless the signature covers it, and object_store signs further headers only if they are
    /// the defaults of a store. Building a store sends nothing.
    pub(super) fn store_for_upload(&self, bytes: &[u8]) -> Result<AmazonS3> {
        let Some(builder) = self.upload_builder.clone() else { return Ok(self.store.clone()) };

        let mut sum = Md5::new();
        for piece in bytes.chunks(mechi_bulk::PIECE_BYTES) {
            mechi_bulk::give_way();
            sum.update(piece);
        }

        let mut headers = HeaderMap::new();
        headers.insert("content-md5", BASE64_STANDARD.encode(sum.finalize()).parse()?);
        builder.with_client_options(ClientOptions::new().with_default_headers(headers)).build().map_err(super::plain)
    }
}

/// Checks the variables, and sends nothing. No error shows a value.
pub(super) fn client(bucket: &str, variables: impl Iterator<Item = (String, String)>) -> Result<Client> {
    // A value from a file often ends with a line break.
    let trimmed = variables.map(|(name, value)| (name, value.trim().to_owned()));
    let set: BTreeMap<_, _> = trimmed.filter(|(_, value)| !value.is_empty()).collect();
    let first = |names: &[&str]| names.iter().find_map(|name| set.get(*name)).map(String::as_str);
    let is = |name: &str, wanted: &str| first(&[name]).is_some_and(|value| value.eq_ignore_ascii_case(wanted));
    let switch = |name: &str| match first(&[name]).map(str::to_ascii_lowercase).as_deref() {
        None | Some("0" | "false" | "off" | "no" | "n") => Ok(false),
        Some("1" | "true" | "on" | "yes" | "y") => Ok(true),
        Some(_) => Err(anyhow!("{name} must be true or false")),
    };
    // Without any of them, object_store would ask the instance metadata service.
    ensure!(
        CREDENTIALS.iter().any(|names| names.iter().all(|name| set.contains_key(*name)))
            || is("AWS_EC2_METADATA_DISABLED", "false"),
        "there are no credentials for S3: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
         AWS_EC2_METADATA_DISABLED=false for the role of an EC2 instance"
    );
    let mut builder = AmazonS3Builder::new();
    for name in CREDENTIALS.into_iter().flatten().chain(&PASSED) {
        let Some(value) = first(&[name]) else { continue };
        let key = match *name {
            "AWS_EC2_METADATA_SERVICE_ENDPOINT" => Key::MetadataEndpoint,
            name => name.to_ascii_lowercase().parse()?,
        };
        let is_plain = name.ends_with("_FILE") || value.bytes().all(|byte| byte.is_ascii_graphic());
        ensure!(is_plain, "{name} has a blank, a line break or a character that is not ASCII");
        builder = builder.with_config(key, value);
    }
    for name in S3_ENDPOINTS.iter().chain(&STS_ENDPOINTS) {
        first(&[name]).map(|value| check_endpoint(name, value, is("AWS_ALLOW_HTTP", "true"))).transpose()?;
    }
    let is_express = switch("AWS_S3_EXPRESS")?;
    ensure!(
        !is_express || first(&S3_ENDPOINTS).is_none(),
        "AWS_S3_EXPRESS would send the credentials to AWS, whatever endpoint is set: unset one of the two"
    );
    let mut is_virtual = switch("AWS_VIRTUAL_HOSTED_STYLE_REQUEST")?;
    if let Some(endpoint) = first(&S3_ENDPOINTS).map(|endpoint| endpoint.trim_end_matches('/')) {
        let with_bucket = with_bucket(endpoint, bucket).filter(|_| is_virtual);
        is_virtual = with_bucket.is_some();
        builder = builder.with_endpoint(with_bucket.as_deref().unwrap_or(endpoint));
    }
    if let Some(endpoint) = first(&STS_ENDPOINTS) {
        builder = builder.with_config(Key::StsEndpoint, endpoint);
    }
    let proxy = |name: &str| first(&[name, &name.to_ascii_uppercase()]).unwrap_or_default();
    let proxies = Matcher::builder().https(proxy("https_proxy")).http(proxy("http_proxy")).no(proxy("no_proxy"));
    let transport = Transport::new(first(&["AWS_CA_BUNDLE"]), proxies.build()).context("AWS_CA_BUNDLE")?;
    // The module `retry` repeats requests.
    let retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };
    let builder = builder.with_virtual_hosted_style_request(is_virtual).with_s3_express(is_express);
    // Not all providers have DeleteObjects.
    let builder = builder.with_config(Key::DisableBulkDelete, "true");
    let builder = builder.with_bucket_name(bucket).with_retry(retry).with_http_connector(transport);

    let store = builder.clone().build().map_err(super::plain)?;
    // A directory bucket has no Object Lock, and each further store would open a session of its own.
    let upload_builder = (!is_express).then(|| builder.with_credentials(store.credentials().clone()));
    Ok(Client { store, upload_builder })
}

/// The address of a bucket in virtual-hosted style; `None` if the endpoint is an IP address, which has no subdomains.
fn with_bucket(endpoint: &str, bucket: &str) -> Option<String> {
    let uri: Uri = endpoint.parse().ok()?;
    let host = uri.host()?.trim_matches(['[', ']']);
    if host == bucket || host.starts_with(&format!("{bucket}.")) || uri.path().rsplit('/').next() == Some(bucket) {
        return Some(endpoint.to_owned());
    }
    host.parse::<IpAddr>().is_err().then(|| endpoint.replacen("://", &format!("://{bucket}."), 1))
}

fn check_endpoint(name: &str, value: &str, allows_http: bool) -> Result<()> {
    let uri = value.parse::<Uri>().ok().filter(|_| !value.contains(['@', '?', '#']));
    let parts = uri.as_ref().and_then(|uri| Some((uri.scheme_str()?, uri.host()?)));
    let Some((scheme @ ("http" | "https"), host)) = parts else {
        return Err(anyhow!("{name} must be a URL like https://s3.example.com:9000, without a user or a query"));
    };
    ensure!(
        scheme == "https" || is_local(host) || allows_http,
        "{name} has no TLS, so the network could read and change the backups: use https, or set AWS_ALLOW_HTTP=true"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_names_each_variable_and_object_store_knows_it() {
        let manual =
            std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operate/buckets.md")).unwrap();
        for name in CREDENTIALS.into_iter().flatten().chain(&PASSED).chain(&S3_ENDPOINTS).chain(&STS_ENDPOINTS) {
            assert!(manual.contains(&format!("`{name}`")), "{name}");
        }
        assert!(PASSED.iter().all(|name| name.to_ascii_lowercase().parse::<Key>().is_ok()));
    }

    #[test]
    fn a_virtual_host_names_the_bucket_once() {
        for (endpoint, wanted) in [
            ("https://s3.invalid:9000", Some("https://one.s3.invalid:9000")),
            ("https://one.s3.invalid", Some("https://one.s3.invalid")),
            ("https://s3.invalid/one", Some("https://s3.invalid/one")),
            ("http://[::1]:9000", None),
        ] {
            assert_eq!(with_bucket(endpoint, "one").as_deref(), wanted);
        }
    }
}
