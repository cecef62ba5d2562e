//! Reads and checks the headers of a call: its deadline, its compression, its API version, and whether it requires a
//! leader.

use crate::api::grpc::limits::TIMEOUT_DIGITS_MAX;
use crate::api::grpc::status::Status;
use crate::member::handle::MemberHandle;
use http::{HeaderMap, HeaderName, HeaderValue};
use mechi_core::outcome::Error;
use std::time::{Duration, Instant};

/// The header that names the compression of messages.
pub const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// The kinds of gRPC calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// One request and one response.
    Unary,
    /// One request and a stream of responses.
    ServerStream,
    /// A stream each way.
    BidiStream,
}

/// What a call's headers ask for.
#[derive(Clone, Debug)]
pub struct Metadata {
    /// Whether `client-api-version` is valid UTF-8 or absent.
    is_version_valid: bool,
    /// Set by `hasleader: true`. The call is then refused without a leader, and a stream ends if the leader is lost.
    pub requires_leader: bool,
    /// When the client stops waiting.
    pub deadline: Option<Instant>,
}

/// The first value of each header that [`Metadata`] is read from.
#[derive(Default)]
struct KnownHeaders<'a> {
    timeout: Option<&'a HeaderValue>,
    encoding: Option<&'a HeaderValue>,
    api_version: Option<&'a HeaderValue>,
    has_leader: Option<&'a HeaderValue>,
}

impl<'a> KnownHeaders<'a> {
    /// A call has only a few headers, so one pass over them costs less than hashing four names.
    fn find(headers: &'a HeaderMap) -> Self {
        let mut known = Self::default();
        for (name, value) in headers {
            let field = match name.as_str() {
                "grpc-timeout" => &mut known.timeout,
                "grpc-encoding" => &mut known.encoding,
                "client-api-version" => &mut known.api_version,
                "hasleader" => &mut known.has_leader,
                _ => continue,
            };
            field.get_or_insert(value);
        }
        known
    }
}

impl Metadata {
    /// Reads the headers of a call. The clock `now` is read only if the call has a timeout.
    ///
    /// # Errors
    ///
    /// `grpc-timeout` is malformed, or the compression is unknown. grpc-go refuses both before it reads the message.
    pub fn read(headers: &HeaderMap, now: impl FnOnce() -> Instant) -> Result<Self, Status> {
        let KnownHeaders { timeout, encoding, api_version, has_leader } = KnownHeaders::find(headers);

        let deadline = match timeout {
            None => None,
            Some(value) => {
                let timeout = parse_timeout(value.as_bytes()).map_err(Status::malformed_timeout)?;
                // A timeout that overflows means no deadline.
                now().checked_add(timeout)
            }
        };

        if let Some(encoding) = encoding {
            let is_supported = encoding == "gzip" || encoding == "identity";
            if !is_supported {
                return Err(Status::unsupported_compression(Some(&String::from_utf8_lossy(encoding.as_bytes()))));
            }
        }

        let is_version_valid = api_version.is_none_or(|value| std::str::from_utf8(value.as_bytes()).is_ok());
        let requires_leader = has_leader.is_some_and(|value| value == "true");
        Ok(Self { is_version_valid, requires_leader, deadline })
    }

    /// Checks what etcd's interceptors check: first the API version, then that there is a leader if one is required.
    ///
    /// If a leader is required and there is none, a unary call is refused at once. A stream is still accepted during an
    /// election, because clients that were connected to the lost leader reopen their streams immediately.
    pub fn check(&self, kind: Kind, member: &MemberHandle) -> Result<(), Status> {
        if !self.is_version_valid {
            return Err(Error::InvalidClientApiVersion.into());
        }

        let has_leader = match kind {
            Kind::Unary => member.has_leader(),
            Kind::ServerStream | Kind::BidiStream => member.has_leader_for_streams(),
        };
        if self.requires_leader && !has_leader {
            return Err(Error::NoLeader.into());
        }
        Ok(())
    }
}

/// Parses a `grpc-timeout`: one to eight digits and a unit.
///
/// # Errors
///
/// grpc-go's text for what is wrong.
fn parse_timeout(text: &[u8]) -> Result<Duration, String> {
    let malformed = |why: &str| format!("transport: timeout {why}: {:?}", String::from_utf8_lossy(text));

    let (digits, unit) = match text {
        [digits @ .., unit] if !digits.is_empty() => (digits, *unit),
        _ => return Err(malformed("string is too short")),
    };
    if digits.len() > TIMEOUT_DIGITS_MAX {
        return Err(malformed("string is too long"));
    }

    let unit = match unit {
        b'H' => Duration::from_secs(3600),
        b'M' => Duration::from_secs(60),
        b'S' => Duration::from_secs(1),
        b'm' => Duration::from_millis(1),
        b'u' => Duration::from_micros(1),
        b'n' => Duration::from_nanos(1),
        _ => return Err(malformed("unit is not recognized")),
    };

    // `count` cannot overflow, since there are at most eight digits.
    let mut count: u32 = 0;
    for digit in digits {
        if !digit.is_ascii_digit() {
            return Err(format!("strconv.ParseUint: parsing {:?}: invalid syntax", String::from_utf8_lossy(digits)));
        }
        count = count * 10 + u32::from(digit - b'0');
    }
    Ok(unit * count)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::grpc::status::Code;
    use http::HeaderValue;

    fn read(name: &'static str, value: &[u8]) -> Result<Metadata, Status> {
        let mut headers = HeaderMap::new();
        headers.insert(name, HeaderValue::from_bytes(value).unwrap());
        Metadata::read(&headers, Instant::now)
    }

    #[test]
    fn timeouts_have_up_to_eight_digits_and_a_unit() {
        assert_eq!(parse_timeout(b"5S"), Ok(Duration::from_secs(5)));
        assert_eq!(parse_timeout(b"99999999H"), Ok(Duration::from_secs(99_999_999 * 3600)));
        assert_eq!(parse_timeout(b"4999848u"), Ok(Duration::from_micros(4_999_848)));
        assert_eq!(parse_timeout(b"1n"), Ok(Duration::from_nanos(1)));
        for bad in [&b""[..], b"S", b"5", b"5s", b"-1S", b"+1S", b"123456789S", b" 5S"] {
            assert!(parse_timeout(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_malformed_timeout_ends_the_call_in_grpc_gos_words() {
        for (text, why) in [
            ("S", "transport: timeout string is too short: \"S\""),
            ("123456789S", "transport: timeout string is too long: \"123456789S\""),
            ("5x", "transport: timeout unit is not recognized: \"5x\""),
            ("-1S", "strconv.ParseUint: parsing \"-1\": invalid syntax"),
        ] {
            let refused = read("grpc-timeout", text.as_bytes()).unwrap_err();
            assert_eq!(
                (refused.code(), refused.text()),
                (Code::Internal, &format!("malformed grpc-timeout: {why}")[..])
            );
            assert_eq!(refused.response::<()>().status(), 400);
        }
    }

    #[test]
    fn an_unknown_compression_ends_the_call() {
        assert!(read("grpc-encoding", b"gzip").is_ok() && read("grpc-encoding", b"identity").is_ok());
        let refused = read("grpc-encoding", b"snappy").unwrap_err();
        assert_eq!(refused.text(), "grpc: Decompressor is not installed for grpc-encoding \"snappy\"");
    }

    #[test]
    fn a_leader_is_required_only_by_the_word_true() {
        assert!(read("hasleader", b"true").unwrap().requires_leader);
        assert!(!read("hasleader", b"TRUE").unwrap().requires_leader);
        assert!(!read("other", b"true").unwrap().requires_leader);
    }

    #[test]
    fn a_version_must_be_utf8() {
        assert!(read("client-api-version", b"3.7").unwrap().is_version_valid);
        assert!(read("other", b"").unwrap().is_version_valid);
        assert!(!read("client-api-version", b"\xff\xfe").unwrap().is_version_valid);
    }
}
