//! The statuses with which calls fail: a gRPC code and a text for each error.
//!
//! Clients match on the texts byte for byte, and some on the codes too, so both are etcd's even where etcd's own
//! documentation says otherwise (see [`code`]). For an error of the protocol, they are those of grpc-go, the library
//! that serves etcd's calls.

use crate::admission::fair_queue::{Overload, RETRY_AFTER};
use crate::admission::request_budget::Abandoned;
use crate::api::grpc::limits::RESPONSE_BYTES_MAX;
use crate::telemetry::troubles::Kind;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use mechi_core::outcome::{self, Error};
use std::fmt;
use std::sync::LazyLock;
pub use tonic::Code;
use tonic_types::{ErrorDetails, StatusExt};

/// The error of a call: a gRPC code and a text.
#[derive(Clone)]
pub struct Status {
    grpc: tonic::Status,
    /// The HTTP status of the response: 200, unless the request is not a well-formed gRPC call.
    http: StatusCode,
    /// The trouble of the client that it shows, if any.
    trouble: Option<Kind>,
}

impl Status {
    /// A status with any text.
    pub fn new(code: Code, text: impl Into<String>) -> Self {
        Self { grpc: tonic::Status::new(code, text), http: StatusCode::OK, trouble: None }
    }

    fn showing(self, trouble: Kind) -> Self {
        Self { trouble: Some(trouble), ..self }
    }

    /// The trouble of the client that this status shows, if any.
    pub fn trouble(&self) -> Option<Kind> {
        self.trouble
    }

    /// The gRPC code.
    pub fn code(&self) -> Code {
        self.grpc.code()
    }

    /// The text that travels as `grpc-message`.
    pub fn text(&self) -> &str {
        self.grpc.message()
    }

    /// The request's content type is not gRPC's.
    pub fn not_grpc(content_type: &[u8]) -> Self {
        let text = format!("invalid gRPC request content-type {:?}", String::from_utf8_lossy(content_type));
        Self { http: StatusCode::UNSUPPORTED_MEDIA_TYPE, ..Self::new(Code::InvalidArgument, text) }
    }

    /// The request's HTTP method is not POST.
    pub fn not_a_post(method: &Method) -> Self {
        let text = format!("Received a HEADERS frame with :method {:?} which should be POST", method.as_str());
        Self { http: StatusCode::METHOD_NOT_ALLOWED, ..Self::new(Code::Internal, text) }
    }

    /// The client went away or reset its stream.
    pub fn canceled() -> Self {
        Self::new(Code::Cancelled, "context canceled")
    }

    /// The client's own deadline passed.
    pub fn deadline() -> Self {
        Self::new(Code::DeadlineExceeded, "context deadline exceeded")
    }

    /// The path names an unknown service.
    pub fn unknown_service(service: &str) -> Self {
        Self::new(Code::Unimplemented, format!("unknown service {service}"))
    }

    /// The path names an unknown method of a known service.
    pub fn unknown_method(service: &str, method: &str) -> Self {
        Self::new(Code::Unimplemented, format!("unknown method {method} for service {service}"))
    }

    /// The path does not consist of a service and a method.
    pub fn malformed_method(path: &str) -> Self {
        Self::new(Code::Unimplemented, format!("malformed method name: {path:?}"))
    }

    /// A method or an option is not supported; `text` says which.
    pub fn unimplemented(text: &str) -> Self {
        Self::new(Code::Unimplemented, text)
    }

    /// The health service was asked about an unknown service.
    pub fn unknown_health_service() -> Self {
        Self::new(Code::NotFound, "unknown service")
    }

    /// The length in a request's prefix exceeds the limit.
    pub fn message_too_large(bytes: u64, max: u64) -> Self {
        Self::new(Code::ResourceExhausted, format!("grpc: received message larger than max ({bytes} vs. {max})"))
            .showing(Kind::TooLarge)
    }

    /// The response is larger than gRPC's clients accept.
    pub fn response_too_large(bytes: u64) -> Self {
        let text = format!("grpc: trying to send message larger than max ({bytes} vs. {RESPONSE_BYTES_MAX})");
        Self::new(Code::ResourceExhausted, text)
    }

    /// The request does not decode as the method's message. grpc-go uses a different text for streaming calls.
    pub fn malformed_message(is_streaming: bool) -> Self {
        let context = if is_streaming {
            "grpc: failed to unmarshal the received message"
        } else {
            "grpc: error unmarshalling request"
        };
        // This is protobuf-go's whole text for malformed data. prost's own text would differ from it.
        Self::new(Code::Internal, format!("{context}: proto: cannot parse invalid wire-format data"))
    }

    /// The request ended within a message. grpc-go uses a different code for streaming calls.
    pub fn cut_message(is_streaming: bool) -> Self {
        Self::new(if is_streaming { Code::Internal } else { Code::Unknown }, "unexpected EOF")
    }

    /// The request ended before its only message. grpc-go uses a different code and text for streaming calls.
    pub fn missing_message(is_streaming: bool) -> Self {
        if is_streaming {
            let text = "cardinality violation: received no request message from non-client-streaming RPC";
            Self::new(Code::Internal, text)
        } else {
            Self::new(Code::Unknown, "EOF")
        }
    }

    /// A compressed message exceeds the limit once it is decompressed.
    pub fn decompressed_too_large(bytes_max: usize) -> Self {
        Self::new(
            Code::ResourceExhausted,
            format!("grpc: received message after decompression larger than max {bytes_max}"),
        )
    }

    /// A compressed message is not valid gzip.
    pub fn malformed_gzip(error: &std::io::Error) -> Self {
        Self::new(Code::Internal, format!("grpc: failed to decompress the message: {error}"))
    }

    /// A message is compressed, and the call's encoding is not gzip.
    pub fn unsupported_compression(encoding: Option<&str>) -> Self {
        match encoding {
            None | Some("identity") => {
                Self::new(Code::Internal, "grpc: compressed flag set with identity or empty encoding")
            }
            Some(encoding) => {
                let text = format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}");
                Self::new(Code::Unimplemented, text)
            }
        }
    }

    /// The first byte of a frame is neither 0 nor 1.
    pub fn unknown_frame_flag(flag: u8) -> Self {
        Self::new(Code::Internal, format!("grpc: received unexpected payload format {flag}"))
    }

    /// The header `grpc-timeout` is malformed.
    pub fn malformed_timeout(why: impl fmt::Display) -> Self {
        let refused = Self::new(Code::Internal, format!("malformed grpc-timeout: {why}"));
        Self { http: StatusCode::BAD_REQUEST, ..refused }
    }

    /// An enum field of the request has an unknown value.
    pub fn unknown_enum_value(field: &str, value: i32) -> Self {
        Self::new(Code::InvalidArgument, format!("etcdserver: unknown {field} {value}"))
    }

    /// A snapshot cannot be made now.
    pub fn no_snapshot(why: impl fmt::Display) -> Self {
        Self::new(Code::ResourceExhausted, format!("etcdserver: no snapshot: {why}"))
    }

    /// An error that only a bug of the server can cause.
    pub fn bug(what: impl fmt::Display) -> Self {
        Self::new(Code::Internal, format!("bug: {what}"))
    }

    /// Apply has returned a `response` of the wrong type for a `request`, which is a bug.
    pub fn unexpected_response(request: &str, response: &outcome::Response) -> Self {
        Self::bug(format_args!("{request} was answered with {response:?}"))
    }

    /// The HTTP response of a call that ends with this status before any message ("trailers only").
    pub fn response<B: Default>(&self) -> Response<B> {
        let mut response = Response::new(B::default());
        *response.status_mut() = self.http;
        *response.headers_mut() = self.trailers();
        response.headers_mut().insert(header::CONTENT_TYPE, CONTENT_TYPE);
        response
    }

    /// The trailers that end a response with this status.
    pub fn trailers(&self) -> HeaderMap {
        let mut trailers = HeaderMap::with_capacity(3);
        if self.grpc.add_header(&mut trailers).is_err() {
            // The text is not valid in a header, so the client gets only the code.
            trailers.insert(GRPC_STATUS, HeaderValue::from(self.code() as i32));
        }
        trailers
    }
}

/// The content type of every gRPC response.
const CONTENT_TYPE: HeaderValue = HeaderValue::from_static("application/grpc");

const GRPC_STATUS: &str = "grpc-status";

/// The headers of a response that has messages.
pub fn response_headers() -> HeaderMap {
    static HEADERS: LazyLock<HeaderMap> =
        LazyLock::new(|| HeaderMap::from_iter([(header::CONTENT_TYPE, CONTENT_TYPE)]));
    HEADERS.clone()
}

/// The trailers of a successful call.
pub fn ok_trailers() -> HeaderMap {
    static TRAILERS: LazyLock<HeaderMap> = LazyLock::new(|| {
        let mut trailers = HeaderMap::with_capacity(2);
        trailers.insert(GRPC_STATUS, HeaderValue::from_static("0"));
        trailers.insert("grpc-message", HeaderValue::from_static(""));
        trailers
    });
    TRAILERS.clone()
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        Self { trouble: trouble(&error), ..Self::new(code(&error), error.to_string()) }
    }
}

/// The trouble of a client that gets `error`. Errors that come from the cluster's state, such as a lack of space or of
/// a leader, are none: the report has that state.
fn trouble(error: &Error) -> Option<Kind> {
    Some(match error {
        Error::UserEmpty
        | Error::PermissionDenied
        | Error::AuthFailed
        | Error::NoPasswordUser
        | Error::LocalClientsOnly => Kind::Denied,
        Error::InvalidAuthToken | Error::AuthOldRevision => Kind::Token,
        Error::RequestTooLarge | Error::TooManyOps => Kind::TooLarge,
        Error::TooManyRequests => Kind::Overloaded,
        Error::Compacted => Kind::Compacted,
        Error::FutureRevision => Kind::FutureRevision,
        Error::LeaseNotFound => Kind::LostLease,
        _ => return None,
    })
}

/// Clients recognise an overload by etcd's exact text, so the limit and the retry time go into the status's details
/// instead of its text.
impl From<Overload> for Status {
    fn from(Overload { identity, limit }: Overload) -> Self {
        let mut details = ErrorDetails::with_retry_info(Some(RETRY_AFTER));
        details.add_quota_failure_violation(identity, limit);

        let text = Error::TooManyRequests.to_string();
        let grpc = tonic::Status::with_error_details(Code::ResourceExhausted, text, details);
        Self { grpc, http: StatusCode::OK, trouble: Some(Kind::Overloaded) }
    }
}

impl From<Abandoned> for Status {
    fn from(why: Abandoned) -> Self {
        match why {
            Abandoned::Stalled => Self::new(Code::DeadlineExceeded, why.to_string()),
            Abandoned::Crowded => Overload { identity: "all clients".to_owned(), limit: why.to_string() }.into(),
        }
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}

impl fmt::Debug for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.code(), self.text())
    }
}

/// The code that etcd sends with `error`.
///
/// etcd documents its codes in `api/v3rpc/rpctypes/error.go`, and maps errors to them in
/// `server/etcdserver/api/v3rpc/util.go`. That mapping uses the client-side error values, which carry no gRPC status,
/// for `too many requests` and `not enough started members`. So etcd sends these two as `Unknown`, and not with their
/// documented codes.
pub fn code(error: &Error) -> Code {
    match error {
        Error::EmptyKey
        | Error::KeyNotFound
        | Error::ValueProvided
        | Error::LeaseProvided
        | Error::TooManyOps
        | Error::DuplicateKey
        | Error::InvalidClientApiVersion
        | Error::InvalidSortOption
        | Error::RequestTooLarge
        | Error::MemberUrlsInvalid
        | Error::UserEmpty
        | Error::RoleEmpty
        | Error::PermissionNotGiven
        | Error::InvalidAuthManagement
        | Error::AuthFailed
        | Error::InvalidQuotaRule
        | Error::AuthOldRevision => Code::InvalidArgument,
        Error::Compacted | Error::FutureRevision | Error::LeaseTtlTooLarge => Code::OutOfRange,
        Error::NoSpace | Error::QuotaExceeded(_) => Code::ResourceExhausted,
        Error::TooManyRequests | Error::NotEnoughStartedMembers | Error::NoPasswordUser | Error::PasswordTooLong => {
            Code::Unknown
        }
        Error::LeaseNotFound | Error::MemberNotFound | Error::QuotaRuleNotFound => Code::NotFound,
        Error::LeaseExists
        | Error::MemberExists
        | Error::PeerUrlsExist
        | Error::MemberNotLearner
        | Error::LearnerNotReady
        | Error::TooManyLearners
        | Error::TooManyMembers
        | Error::LocalClientsOnly
        | Error::InvalidJoinToken
        | Error::TooManyJoinTokens
        | Error::TooManyQuotaRules
        | Error::NotLeader
        | Error::BadLeaderTransferee
        | Error::NotCapable
        | Error::RootUserNotFound
        | Error::RootRoleNotGranted
        | Error::UserExists
        | Error::UserNotFound
        | Error::RoleExists
        | Error::RoleNotFound
        | Error::RoleNotGranted
        | Error::PermissionNotGranted
        | Error::AuthNotEnabled => Code::FailedPrecondition,
        Error::UnhealthyCluster
        | Error::NoLeader
        | Error::LeaderChanged
        | Error::Stopped
        | Error::Timeout
        | Error::TimeoutWaitAppliedIndex => Code::Unavailable,
        // The code must not suggest to the client that the request had no effect.
        Error::BatchRefused => Code::Internal,
        Error::Corrupt => Code::DataLoss,
        Error::WatchCanceled => Code::Cancelled,
        Error::PermissionDenied => Code::PermissionDenied,
        Error::InvalidAuthToken => Code::Unauthenticated,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_have_etcds_texts_and_codes() {
        let rows = [
            (Error::EmptyKey, 3, "etcdserver: key is not provided"),
            (Error::KeyNotFound, 3, "etcdserver: key not found"),
            (Error::ValueProvided, 3, "etcdserver: value is provided"),
            (Error::LeaseProvided, 3, "etcdserver: lease is provided"),
            (Error::TooManyOps, 3, "etcdserver: too many operations in txn request"),
            (Error::DuplicateKey, 3, "etcdserver: duplicate key given in txn request"),
            (Error::InvalidClientApiVersion, 3, "etcdserver: invalid client api version"),
            (Error::InvalidSortOption, 3, "etcdserver: invalid sort option"),
            (Error::RequestTooLarge, 3, "etcdserver: request is too large"),
            (Error::Compacted, 11, "etcdserver: mvcc: required revision has been compacted"),
            (Error::FutureRevision, 11, "etcdserver: mvcc: required revision is a future revision"),
            (Error::LeaseTtlTooLarge, 11, "etcdserver: too large lease TTL"),
            (Error::NoSpace, 8, "etcdserver: mvcc: database space exceeded"),
            (Error::TooManyRequests, 2, "etcdserver: too many requests"),
            (Error::LeaseNotFound, 5, "etcdserver: requested lease not found"),
            (Error::LeaseExists, 9, "etcdserver: lease already exists"),
            (Error::MemberNotFound, 5, "etcdserver: member not found"),
            (Error::MemberNotLearner, 9, "etcdserver: can only promote a learner member"),
            (
                Error::NotEnoughStartedMembers,
                2,
                "etcdserver: re-configuration failed due to not enough started members",
            ),
            (Error::UnhealthyCluster, 14, "etcdserver: unhealthy cluster"),
            (Error::NotLeader, 9, "etcdserver: not leader"),
            (Error::BadLeaderTransferee, 9, "etcdserver: bad leader transferee"),
            (Error::NotCapable, 9, "etcdserver: not capable"),
            (Error::NoLeader, 14, "etcdserver: no leader"),
            (Error::LeaderChanged, 14, "etcdserver: leader changed"),
            (Error::Stopped, 14, "etcdserver: server stopped"),
            (Error::Timeout, 14, "etcdserver: request timed out"),
            (
                Error::TimeoutWaitAppliedIndex,
                14,
                "etcdserver: request timed out, waiting for the applied index took too long",
            ),
            (Error::Corrupt, 15, "etcdserver: corrupt cluster"),
            (Error::WatchCanceled, 1, "etcdserver: watch canceled"),
            (Error::PermissionDenied, 7, "etcdserver: permission denied"),
            (Error::AuthNotEnabled, 9, "etcdserver: authentication is not enabled"),
            (Error::AuthFailed, 3, "etcdserver: authentication failed, invalid user ID or password"),
            (Error::AuthOldRevision, 3, "etcdserver: revision of auth store is old"),
            (Error::InvalidAuthToken, 16, "etcdserver: invalid auth token"),
            (Error::InvalidAuthManagement, 3, "etcdserver: invalid auth management"),
            (Error::PermissionNotGiven, 3, "etcdserver: permission not given"),
            (Error::PermissionNotGranted, 9, "etcdserver: permission is not granted to the role"),
            (Error::RoleEmpty, 3, "etcdserver: role name is empty"),
            (Error::RoleExists, 9, "etcdserver: role name already exists"),
            (Error::RoleNotFound, 9, "etcdserver: role name not found"),
            (Error::RoleNotGranted, 9, "etcdserver: role is not granted to the user"),
            (Error::RootRoleNotGranted, 9, "etcdserver: root user does not have root role"),
            (Error::RootUserNotFound, 9, "etcdserver: root user does not exist"),
            (Error::UserEmpty, 3, "etcdserver: user name is empty"),
            (Error::UserExists, 9, "etcdserver: user name already exists"),
            (Error::UserNotFound, 9, "etcdserver: user name not found"),
        ];
        for (error, code, text) in rows {
            let status = Status::from(error);
            assert_eq!((status.code() as i32, status.text()), (code, text));
        }
    }

    #[test]
    fn transport_errors_match_grpc_gos() {
        let rows = [
            (Status::canceled(), 1, "context canceled"),
            (Status::deadline(), 4, "context deadline exceeded"),
            (Status::unknown_service("a.B"), 12, "unknown service a.B"),
            (Status::unknown_method("a.B", "C"), 12, "unknown method C for service a.B"),
            (Status::message_too_large(9, 4), 8, "grpc: received message larger than max (9 vs. 4)"),
            (Status::missing_message(false), 2, "EOF"),
            (
                Status::response_too_large(3_000_000_000),
                8,
                "grpc: trying to send message larger than max (3000000000 vs. 2147483647)",
            ),
        ];
        for (status, code, text) in rows {
            assert_eq!((status.code() as i32, status.text()), (code, text));
        }
    }

    #[test]
    fn a_status_round_trips_through_headers() {
        let sent = Status::unknown_method("a.B", "100 % \u{e9}\n");
        let read = tonic::Status::from_header_map(&sent.trailers()).expect("grpc-status is there");
        assert_eq!((read.code(), read.message()), (sent.code(), sent.text()));
        assert_eq!(ok_trailers().get("grpc-status").expect("grpc-status is there"), "0");
    }
}
