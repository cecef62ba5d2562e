//! What a call's request headers ask for: a leader, an API version, a deadline.

use crate::api::grpc::limits::TIMEOUT_DIGITS_MAX;
use crate::api::grpc::status::Status;
use crate::member::handle::MemberHandle;
use crate::telemetry::metrics::grpc::CLIENT_API_VERSION;
use http::{HeaderMap, HeaderName};
use mechi_core::outcome::Error;
use std::time::{Duration, Instant};

/// The header that names the compression of messages.
pub const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
const HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// The shapes of gRPC calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum Kind {
    Unary,
    ServerStream,
    BidiStream,
}

/// What a call's headers ask for.
#[derive(Clone, Debug)]
pub struct Metadata {
    /// Whether `client-api-version` is valid UTF-8 or absent.
    version_is_text: bool,
    /// `hasleader: true`: refuse the call without a leader, and end an open stream when the leader is lost.
    pub requires_leader: bool,
    /// When the client stops waiting.
    pub deadline: Option<Instant>,
}

impl Metadata {
    /// Reads the headers of a call that came in `now`.
    ///
    /// - Errors: a malformed `grpc-timeout` or an unknown compression, which grpc-go refuses before it reads the
    ///   message.
    pub fn read(headers: &HeaderMap, now: impl FnOnce() -> Instant) -> Result<Self, Status> {
        let version_is_text =
            headers.get(CLIENT_API_VERSION).is_none_or(|value| std::str::from_utf8(value.as_bytes()).is_ok());
        let deadline = match headers.get(TIMEOUT) {
            None => None,
            // A timeout that overflows means no deadline.
            Some(value) => now().checked_add(timeout(value.as_bytes()).map_err(Status::malformed_timeout)?),
        };
        if let Some(encoding) = headers.get(ENCODING).filter(|value| *value != "gzip" && *value != "identity") {
            return Err(Status::compressed(Some(&String::from_utf8_lossy(encoding.as_bytes()))));
        }
        let requires_leader = headers.get(HAS_LEADER).is_some_and(|value| value == "true");
        Ok(Self { version_is_text, requires_leader, deadline })
    }

    /// Checks what etcd's interceptors check: the version's text, then that there is a leader if one is required.
    ///
    /// A unary call without a leader is refused at once. A stream may begin during an election: a client that lost its
    /// stream with the old leader opens another one at once.
    pub fn check(&self, kind: Kind, member: &MemberHandle) -> Result<(), Status> {
        if !self.version_is_text {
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

/// Reads a `grpc-timeout`: one to eight digits and a unit.
///
/// - Errors: what is wrong with it, in grpc-go's words.
fn timeout(text: &[u8]) -> Result<Duration, String> {
    let bad = |why: &str, text: &[u8]| Err(format!("{why}: {:?}", String::from_utf8_lossy(text)));
    let Some((unit, digits)) = text.split_last().filter(|(_, digits)| !digits.is_empty()) else {
        return bad("transport: timeout string is too short", text);
    };
    if digits.len() > TIMEOUT_DIGITS_MAX {
        return bad("transport: timeout string is too long", text);
    }
    let number = digits
        .iter()
        .try_fold(0_u64, |number, digit| digit.is_ascii_digit().then(|| number * 10 + u64::from(digit - b'0')));
    let seconds = |seconds: u64| number.map(|number| Duration::from_secs(number * seconds));
    let duration = match unit {
        b'H' => seconds(3600),
        b'M' => seconds(60),
        b'S' => seconds(1),
        b'm' => number.map(Duration::from_millis),
        b'u' => number.map(Duration::from_micros),
        b'n' => number.map(Duration::from_nanos),
        _ => return bad("transport: timeout unit is not recognized", text),
    };
    duration.ok_or_else(|| format!("strconv.ParseUint: parsing {:?}: invalid syntax", String::from_utf8_lossy(digits)))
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
        assert_eq!(timeout(b"5S"), Ok(Duration::from_secs(5)));
        assert_eq!(timeout(b"99999999H"), Ok(Duration::from_secs(99_999_999 * 3600)));
        assert_eq!(timeout(b"4999848u"), Ok(Duration::from_micros(4_999_848)));
        assert_eq!(timeout(b"1n"), Ok(Duration::from_nanos(1)));
        for bad in [&b""[..], b"S", b"5", b"5s", b"-1S", b"+1S", b"123456789S", b" 5S"] {
            assert!(timeout(bad).is_err(), "{bad:?}");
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
        assert!(read("client-api-version", b"3.7").unwrap().version_is_text);
        assert!(read("other", b"").unwrap().version_is_text);
        assert!(!read("client-api-version", b"\xff\xfe").unwrap().version_is_text);
    }
}
