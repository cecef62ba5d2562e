//! The `AWS_` variables, read as AWS's SDKs read them.

use super::container::Container;
use super::transport::{Proxies, Transport, is_local};
use anyhow::{Result, anyhow, ensure};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use http::{HeaderMap, HeaderValue, Uri};
use md5::{Digest, Md5};
use mechi_proto::mechi::v1::BackupPlace;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as Key};
use object_store::{ClientOptions, RetryConfig};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// The variables with the address of S3; the first one that is set counts.
const S3_ENDPOINTS: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];

/// The variables with the address of STS; the first one that is set counts.
const STS_ENDPOINTS: [&str; 2] = ["AWS_ENDPOINT_URL_STS", "AWS_ENDPOINT_URL"];

const CONTAINER: &[&str] = &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"];

/// The variables of each source of credentials that an operator can name. The first complete one counts.
const CREDENTIALS: [&[&str]; 5] = [
    &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    CONTAINER,
    &["AWS_EC2_METADATA_SERVICE_ENDPOINT"],
];

/// The other variables that are passed to object_store. It accepts more, but those would not affect Mechi's requests.
const PASSED_THROUGH: [&str; 15] = [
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
    variables: Variables,
    builder: AmazonS3Builder,
    transport: Transport,
    /// S3 Express needs no `Content-MD5`, since it has no Object Lock. A store per upload would also open a new session
    /// each time.
    is_express: bool,
    /// It caches the credentials.
    store: Mutex<AmazonS3>,
}

impl Client {
    /// The store for a request.
    pub(super) fn store(&self) -> AmazonS3 {
        self.store.lock().clone()
    }

    /// Forgets the cached credentials, so that the next request fetches new ones.
    pub(super) fn forget_credentials(&self) -> object_store::Result<()> {
        *self.store.lock() = new_store(&self.builder, &self.variables, &self.transport)?;
        Ok(())
    }

    /// Returns a store that sends this `Content-MD5`. Object Lock requires a checksum on uploads, and MD5 is widely
    /// supported.
    ///
    /// AWS refuses the header unless the signature covers it, and object_store signs further headers only if they are
    /// among a store's default headers, so each upload gets its own store. Building a store sends nothing.
    pub(super) fn store_for_upload(&self, md5: &HeaderValue) -> object_store::Result<AmazonS3> {
        if self.is_express {
            return Ok(self.store());
        }

        let mut headers = HeaderMap::new();
        headers.insert("content-md5", md5.clone());
        let builder = self.builder.clone().with_credentials(self.store().credentials().clone());
        builder.with_client_options(ClientOptions::new().with_default_headers(headers)).build()
    }
}

/// The `Content-MD5` of an upload.
pub(super) fn content_md5(bytes: &[u8]) -> Result<HeaderValue> {
    let mut sum = Md5::new();
    for piece in bytes.chunks(mechi_bulk::PIECE_BYTES) {
        mechi_bulk::give_way();
        sum.update(piece);
    }
    Ok(BASE64_STANDARD.encode(sum.finalize()).parse()?)
}

/// Makes a store that has not fetched credentials yet.
fn new_store(
    builder: &AmazonS3Builder,
    variables: &Variables,
    transport: &Transport,
) -> object_store::Result<AmazonS3> {
    let builder = builder.clone();
    if variables.credentials() != Some(CONTAINER) {
        return builder.build();
    }

    let [url, token_file] = [0, 1].map(|index| variables.get(CONTAINER[index]).expect("both are set"));
    builder.with_credentials(Arc::new(Container::new(url, token_file, transport.clone()))).build()
}

/// The environment variables that are set, and not empty.
struct Variables {
    values: BTreeMap<String, String>,
}

impl Variables {
    fn new(variables: impl Iterator<Item = (String, String)>) -> Self {
        // A value from a file often ends with a line break.
        let trimmed = variables.map(|(name, value)| (name, value.trim().to_owned()));
        Self { values: trimmed.filter(|(_, value)| !value.is_empty()).collect() }
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    /// The value of the first of these variables that is set.
    fn first(&self, names: &[&str]) -> Option<&str> {
        names.iter().find_map(|name| self.get(name))
    }

    /// The variables of the source of credentials that counts.
    fn credentials(&self) -> Option<&'static [&'static str]> {
        CREDENTIALS.into_iter().find(|names| names.iter().all(|name| self.get(name).is_some()))
    }

    /// Whether a variable has this value, ignoring case.
    fn equals(&self, name: &str, wanted: &str) -> bool {
        self.get(name).is_some_and(|value| value.eq_ignore_ascii_case(wanted))
    }

    /// Parses a switch, which is off unless it is set.
    fn switch(&self, name: &str) -> Result<bool> {
        match self.get(name).map(str::to_ascii_lowercase).as_deref() {
            None | Some("0" | "false" | "off" | "no" | "n") => Ok(false),
            Some("1" | "true" | "on" | "yes" | "y") => Ok(true),
            Some(_) => Err(anyhow!("{name} must be true or false")),
        }
    }
}

/// The variables of this process.
pub(super) fn environment() -> impl Iterator<Item = (String, String)> {
    let text = |text: std::ffi::OsString| text.to_string_lossy().into_owned();
    std::env::vars_os().map(move |(name, value)| (text(name), text(value)))
}

/// The endpoint and the region that this process uses. [`client`] has refused an endpoint with a password.
pub(in crate::backup) fn server() -> BackupPlace {
    let variables = Variables::new(environment());
    let first = |names| variables.first(names).unwrap_or_default().to_owned();

    let endpoint = first(&S3_ENDPOINTS[..]);
    BackupPlace { endpoint, region: first(&["AWS_REGION", "AWS_DEFAULT_REGION"]), ..BackupPlace::default() }
}

/// Checks the variables, and makes the client of a bucket. It sends nothing, and no error shows a value.
pub(super) fn client(bucket: &str, variables: impl Iterator<Item = (String, String)>) -> Result<Client> {
    let variables = Variables::new(variables);
    check_credentials(&variables)?;
    let builder = pass_variables(&variables)?;

    for name in S3_ENDPOINTS.iter().chain(&STS_ENDPOINTS) {
        if let Some(value) = variables.get(name) {
            check_endpoint(name, value, variables.equals("AWS_ALLOW_HTTP", "true"))?;
        }
    }
    let is_express = variables.switch("AWS_S3_EXPRESS")?;
    ensure!(
        !is_express || variables.first(&S3_ENDPOINTS).is_none(),
        "AWS_S3_EXPRESS would send the credentials to AWS, whatever endpoint is set: unset one of the two"
    );

    let transport = transport(&variables)?;
    let builder = with_endpoints(builder, &variables, bucket)?
        .with_bucket_name(bucket)
        .with_s3_express(is_express)
        // Not all providers have DeleteObjects.
        .with_config(Key::DisableBulkDelete, "true")
        // The module `retry` repeats requests.
        .with_retry(RetryConfig { max_retries: 0, ..RetryConfig::default() })
        .with_http_connector(transport.clone());
    let store = new_store(&builder, &variables, &transport).map_err(super::flatten_error)?;
    Ok(Client { variables, builder, transport, is_express, store: Mutex::new(store) })
}

/// Fails unless the operator has named a source of credentials. Without one, object_store would ask the instance
/// metadata service.
fn check_credentials(variables: &Variables) -> Result<()> {
    ensure!(
        variables.credentials().is_some() || variables.equals("AWS_EC2_METADATA_DISABLED", "false"),
        "there are no credentials for S3: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
         AWS_EC2_METADATA_DISABLED=false for the role of an EC2 instance"
    );
    Ok(())
}

/// Makes a builder with the variables that object_store interprets itself.
fn pass_variables(variables: &Variables) -> Result<AmazonS3Builder> {
    let mut builder = AmazonS3Builder::new();
    for name in CREDENTIALS.into_iter().flatten().chain(&PASSED_THROUGH) {
        let Some(value) = variables.get(name) else { continue };
        let key = match *name {
            "AWS_EC2_METADATA_SERVICE_ENDPOINT" => Key::MetadataEndpoint,
            name => name.to_ascii_lowercase().parse()?,
        };

        let is_path = name.ends_with("_FILE");
        let is_printable = value.bytes().all(|byte| byte.is_ascii_graphic());
        ensure!(is_path || is_printable, "{name} has a blank, a line break or a character that is not ASCII");
        builder =
            builder.with_config(key, if key == Key::MetadataEndpoint { value.trim_end_matches('/') } else { value });
    }
    Ok(builder)
}

/// Sets the addresses of S3 and STS, and whether the bucket is named in the host or in the path.
fn with_endpoints(mut builder: AmazonS3Builder, variables: &Variables, bucket: &str) -> Result<AmazonS3Builder> {
    let mut is_virtual = variables.switch("AWS_VIRTUAL_HOSTED_STYLE_REQUEST")?;
    if let Some(endpoint) = variables.first(&S3_ENDPOINTS) {
        let endpoint = endpoint.trim_end_matches('/');
        let virtual_endpoint = if is_virtual { virtual_hosted_endpoint(endpoint, bucket) } else { None };
        is_virtual = virtual_endpoint.is_some();
        builder = builder.with_endpoint(virtual_endpoint.as_deref().unwrap_or(endpoint));
    }

    if let Some(endpoint) = variables.first(&STS_ENDPOINTS) {
        builder = builder.with_config(Key::StsEndpoint, endpoint);
    }
    Ok(builder.with_virtual_hosted_style_request(is_virtual))
}

/// Makes the HTTP client, with the operator's proxies and certificate authorities.
fn transport(variables: &Variables) -> Result<Transport> {
    let proxy = |name: &str| variables.first(&[name, &name.to_ascii_uppercase()]).unwrap_or_default();
    let proxies = Proxies { http: proxy("http_proxy"), https: proxy("https_proxy"), exceptions: proxy("no_proxy") };
    Transport::new(variables.get("AWS_CA_BUNDLE"), &proxies)
}

/// The address of a bucket in virtual-hosted style; `None` if the endpoint is an IP address, which has no subdomains.
fn virtual_hosted_endpoint(endpoint: &str, bucket: &str) -> Option<String> {
    let uri: Uri = endpoint.parse().ok()?;
    let host = uri.host()?.trim_matches(['[', ']']);

    let is_in_host = host == bucket || host.starts_with(&format!("{bucket}."));
    let is_in_path = uri.path().rsplit('/').next() == Some(bucket);
    if is_in_host || is_in_path {
        return Some(endpoint.to_owned());
    }

    if host.parse::<IpAddr>().is_ok() {
        return None;
    }
    Some(endpoint.replacen("://", &format!("://{bucket}."), 1))
}

/// Checks that `value`, from the variable `name`, is an HTTP or HTTPS URL without a user, query or fragment.
/// Unencrypted HTTP is accepted only if the host is this machine or `allows_http` is set.
fn check_endpoint(name: &str, value: &str, allows_http: bool) -> Result<()> {
    let has_extras = value.contains(['@', '?', '#']);
    let uri = if has_extras { None } else { value.parse::<Uri>().ok() };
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
        for name in CREDENTIALS.into_iter().flatten().chain(&PASSED_THROUGH).chain(&S3_ENDPOINTS).chain(&STS_ENDPOINTS)
        {
            assert!(manual.contains(&format!("`{name}`")), "{name}");
        }
        assert!(PASSED_THROUGH.iter().all(|name| name.to_ascii_lowercase().parse::<Key>().is_ok()));
    }

    #[test]
    fn a_virtual_host_names_the_bucket_once() {
        for (endpoint, wanted) in [
            ("https://s3.invalid:9000", Some("https://one.s3.invalid:9000")),
            ("https://one.s3.invalid", Some("https://one.s3.invalid")),
            ("https://s3.invalid/one", Some("https://s3.invalid/one")),
            ("http://[::1]:9000", None),
        ] {
            assert_eq!(virtual_hosted_endpoint(endpoint, "one").as_deref(), wanted);
        }
    }
}
