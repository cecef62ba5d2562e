//! What AWS and Google Cloud Storage demand of every request, written from their documents.
//!
//! The sources are AWS's pages on Signature Version 4, on PutObject and on S3's error responses, and Google's on
//! canonical requests. None of this is shared with the product, or follows what the product happens to send.

use aws_lc_rs::{digest, hmac};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use md5::{Digest, Md5};
use mechi_text::moment::{self, Moment};
use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

/// The only credentials that are accepted.
pub(super) const KEY_ID: &str = "key-of-the-mock";
pub(super) const SECRET: &str = "only-for-tests";

/// By how much the date of a request may differ from the server's clock.
const SKEW_MS: u64 = 15 * 60_000;

/// A request as it has arrived.
pub(super) struct Request {
    pub(super) method: String,
    /// Without escapes, as is the query.
    pub(super) path: String,
    pub(super) query: BTreeMap<String, String>,
    /// By their names in lower case.
    pub(super) headers: BTreeMap<String, String>,
    pub(super) body: Vec<u8>,
}

/// The status, the code and the message of an error.
pub(super) type Refusal = (u16, &'static str, String);

impl Request {
    pub(super) fn new(line: &str, headers: BTreeMap<String, String>, body: Vec<u8>) -> Self {
        let [method, uri, _] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("no request: {line}") };
        let uri: http::Uri = uri.parse().expect("a URI");

        let pairs = uri.query().unwrap_or_default().split('&').filter_map(|pair| pair.split_once('='));
        let query = pairs.map(|(name, value)| (decoded(name), decoded(&value.replace('+', " ")))).collect();
        Self { method: method.to_owned(), path: decoded(uri.path()), query, headers, body }
    }

    pub(super) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    /// Checks the signature, and that it covers all that it must.
    pub(super) fn check_signature(&self) -> Result<(), Refusal> {
        let authorization = self.header("authorization");
        let field = |name: &str| authorization.split([' ', ',']).find_map(|part| part.strip_prefix(name));
        let Some(scope) = field(&format!("Credential={KEY_ID}/")) else {
            return Err((403, "InvalidAccessKeyId", format!("No such key in {authorization}")));
        };

        let date = self.header("x-amz-date");
        let is_scope = scope.starts_with(date.get(..8).unwrap_or("no date")) && scope.ends_with("/s3/aws4_request");
        if !authorization.starts_with("AWS4-HMAC-SHA256 ") || !is_scope {
            return Err((400, "AuthorizationHeaderMalformed", "The algorithm or the scope is wrong".into()));
        }

        let signed: Vec<_> = field("SignedHeaders=").unwrap_or_default().split(';').collect();
        let must_be_signed = |name: &str| {
            ["host", "content-md5", "content-type"].contains(&name)
                || name.starts_with("x-amz-")
                || name.starts_with("x-goog-")
        };
        if let Some(name) = self.headers.keys().find(|name| must_be_signed(name) && !signed.contains(&name.as_str())) {
            return Err((403, "AccessDenied", format!("The header {name} is not signed")));
        }

        let canonical = hex(digest::digest(&digest::SHA256, self.canonical(&signed).as_bytes()).as_ref());
        let text = format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{canonical}");
        let mut signature = format!("AWS4{SECRET}").into_bytes();
        for part in scope.split('/').chain([text.as_str()]) {
            signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &signature), part.as_bytes()).as_ref().to_vec();
        }
        if field("Signature=") != Some(&hex(&signature)) {
            return Err((403, "SignatureDoesNotMatch", "The request is not the one that was signed".into()));
        }
        Ok(())
    }

    fn canonical(&self, signed: &[&str]) -> String {
        let path: Vec<_> = self.path.split('/').map(encoded).collect();
        let query: Vec<_> = self.query.iter().map(|(name, value)| encoded(name) + "=" + &encoded(value)).collect();
        let headers: String = signed.iter().map(|name| format!("{name}:{}\n", self.header(name).trim())).collect();

        let payload = self.header("x-amz-content-sha256");
        [&self.method, &path.join("/"), &query.join("&"), &headers, &signed.join(";"), payload].join("\n")
    }

    /// Checks that the signature is recent.
    pub(super) fn check_date(&self) -> Result<(), Refusal> {
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as i64;
        match moment::parse(self.header("x-amz-date"), now_ms) {
            Ok(Moment::Time(date_ms)) if date_ms.abs_diff(now_ms) <= SKEW_MS => Ok(()),
            _ => Err((403, "RequestTimeTooSkewed", "The date is far from the server's clock".into())),
        }
    }

    /// Checks the body against its length and its hashes. The bucket has Object Lock, which demands a checksum.
    pub(super) fn check_body(&self) -> Result<(), Refusal> {
        let sha256 = hex(digest::digest(&digest::SHA256, &self.body).as_ref());
        if !["UNSIGNED-PAYLOAD", &sha256].contains(&self.header("x-amz-content-sha256")) {
            return Err((400, "XAmzContentSHA256Mismatch", "The body has another hash".into()));
        }
        if self.method != "PUT" {
            return Ok(());
        }

        let has_other_checksum = self.headers.keys().any(|name| name.starts_with("x-amz-checksum-"));
        match self.headers.get("content-md5") {
            _ if !self.headers.contains_key("content-length") => Err((411, "MissingContentLength", String::new())),
            Some(md5) if *md5 != BASE64_STANDARD.encode(Md5::digest(&self.body)) => {
                Err((400, "BadDigest", md5.clone()))
            }
            None if !has_other_checksum => Err((400, "InvalidRequest", "Object Lock needs a checksum".into())),
            _ => Ok(()),
        }
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn encoded(text: &str) -> String {
    let escape = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    text.bytes().map(escape).collect()
}

fn decoded(text: &str) -> String {
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        bytes.push(u8::from_str_radix(&part[..2], 16).expect("an escape"));
        bytes.extend(&part.as_bytes()[2..]);
    }
    String::from_utf8(bytes).expect("text")
}
