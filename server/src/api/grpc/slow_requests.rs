//! etcd's `request stats` log line for slow unary requests.
//!
//! Whether a request is slow is known only when it ends, and by then its handler has consumed it. So a [`TimedRequest`]
//! keeps the request in wire form, and decodes it again only if the line is written.
//!
//! The line shows keys, but never values. It describes only requests to the KV service, since others may hold a
//! password.

use crate::api::grpc::limits::{DESCRIPTION_BYTES_MAX, KEPT_REQUEST_BYTES_MAX};
use crate::api::grpc::range_body::{self, Reply};
use crate::telemetry::logs::timestamp;
use crate::telemetry::metrics::grpc::Method;
use bytes::Bytes;
use mechi_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request;
use prost::Message;
use std::any::Any;
use std::fmt::Write;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tracing::Level;

/// A request while its handler works on it.
pub struct TimedRequest {
    began: Instant,
    remote: Option<SocketAddr>,
    /// The size of the request.
    pub bytes: usize,
    kept: Kept,
}

/// What is kept of a request in case it turns out to be slow.
enum Kept {
    /// The request in wire form.
    Message(Bytes),
    /// The description of a large request. It is made on arrival, so that the request itself need not stay in memory.
    Description(Option<Description>),
}

/// What the log shows of a request to the KV service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Description {
    content: String,
    count: RequestCount,
}

/// The line's `request count`: 1 for a put, 0 for a range or a delete, and for a txn the operations that ran.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RequestCount {
    on_success: usize,
    on_failure: usize,
}

impl RequestCount {
    /// The count of a request without branches.
    fn fixed(count: usize) -> Self {
        Self { on_success: count, on_failure: count }
    }
}

/// What the log shows of a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResponseSummary {
    /// The number of keys that were found or deleted.
    count: i64,
    /// The size of the response.
    pub bytes: u64,
    /// Whether a txn has run its `success` branch.
    succeeded: bool,
}

impl ResponseSummary {
    /// Summarizes a response that is a whole message.
    pub fn of_message<M: Message + 'static>(response: &M) -> Self {
        let any: &dyn Any = response;
        let count = any.downcast_ref::<pb::DeleteRangeResponse>().map_or(0, |delete| delete.deleted);
        let succeeded = any.downcast_ref::<pb::TxnResponse>().is_some_and(|txn| txn.succeeded);
        Self { count, bytes: response.encoded_len() as u64, succeeded }
    }

    /// Summarizes the response of a read. Only its key-values count for its size.
    pub fn of_read(reply: &impl Reply) -> Self {
        let bytes = reply.ranges().iter().map(range_body::kvs_bytes).sum();
        Self { count: reply.count(), bytes, succeeded: reply.succeeded() }
    }
}

/// The fields of the line that only requests to the KV service have.
struct KvFields {
    request_count: i64,
    request_size: i64,
    response_count: i64,
    response_size: i64,
    content: String,
}

impl KvFields {
    /// What etcd logs for a request to another service.
    fn absent() -> Self {
        Self { request_count: -1, request_size: -1, response_count: -1, response_size: -1, content: String::new() }
    }
}

impl TimedRequest {
    /// Starts the clock for a request that is about to be passed to its handler.
    pub fn begin(method: Option<&Arc<Method>>, message: Bytes, remote: Option<SocketAddr>) -> Self {
        let bytes = message.len();
        let kept = match method {
            Some(method) if bytes > KEPT_REQUEST_BYTES_MAX => Kept::Description(describe(method.path(), &message)),
            _ => Kept::Message(message),
        };
        Self { began: Instant::now(), remote, bytes, kept }
    }

    /// The time since the handler started.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Writes the line. As in etcd, it is a warning if the request was slow, and otherwise a debug line.
    pub fn log(&self, method: &Method, took: Duration, response: ResponseSummary) {
        let KvFields { request_count, request_size, response_count, response_size, content } =
            self.kv_fields(method, response);
        let start = timestamp(SystemTime::now().checked_sub(took).unwrap_or(UNIX_EPOCH));
        let spent = format!("{took:?}");
        let remote = self.remote.map_or("No remote client info.".to_owned(), |remote| remote.to_string());

        // `tracing` needs the level as a constant.
        macro_rules! log_at {
            ($level:expr) => {
                tracing::event!(
                    $level,
                    {
                        "start time" = start,
                        "time spent" = spent,
                        "remote" = remote,
                        "response type" = method.path(),
                        "request count" = request_count,
                        "request size" = request_size,
                        "response count" = response_count,
                        "response size" = response_size,
                        "request content" = content
                    },
                    "request stats"
                )
            };
        }
        if method.is_slow(took) { log_at!(Level::WARN) } else { log_at!(Level::DEBUG) }
    }

    fn kv_fields(&self, method: &Method, response: ResponseSummary) -> KvFields {
        let description = match &self.kept {
            Kept::Message(message) => describe(method.path(), message),
            Kept::Description(description) => description.clone(),
        };
        let Some(Description { content, count }) = description else { return KvFields::absent() };

        let request_count = if response.succeeded { count.on_success } else { count.on_failure };
        KvFields {
            request_count: request_count as i64,
            request_size: self.bytes as i64,
            response_count: response.count,
            response_size: response.bytes as i64,
            content,
        }
    }
}

/// Describes a request to the KV service. Returns `None` for any other method.
fn describe(path: &str, message: &[u8]) -> Option<Description> {
    let mut text = TextWriter::default();

    // The message has been decoded once already, so decoding does not fail here.
    let count = match path {
        "/etcdserverpb.KV/Range" => {
            text.range(&pb::RangeRequest::decode(message).ok()?);
            RequestCount::fixed(0)
        }
        "/etcdserverpb.KV/Put" => {
            text.put(&pb::PutRequest::decode(message).ok()?);
            RequestCount::fixed(1)
        }
        "/etcdserverpb.KV/DeleteRange" => {
            text.delete(&pb::DeleteRangeRequest::decode(message).ok()?);
            RequestCount::fixed(0)
        }
        "/etcdserverpb.KV/Txn" => {
            let txn = pb::TxnRequest::decode(message).ok()?;
            text.txn(&txn);
            RequestCount { on_success: txn.success.len(), on_failure: txn.failure.len() }
        }
        _ => return None,
    };
    Some(Description { content: text.finish(), count })
}

/// Writes a request in protobuf's text format, with the size of each value in place of the value. It stops soon after
/// [`DESCRIPTION_BYTES_MAX`].
#[derive(Default)]
struct TextWriter {
    text: String,
}

impl TextWriter {
    fn is_full(&self) -> bool {
        self.text.len() > DESCRIPTION_BYTES_MAX
    }

    fn finish(mut self) -> String {
        if self.is_full() {
            // The text is ASCII, so it can be cut anywhere.
            self.text.truncate(DESCRIPTION_BYTES_MAX);
            self.text.push_str("...");
        }
        self.text.truncate(self.text.trim_end().len());
        self.text
    }

    /// Writes a field even if it has its default value, unlike the methods `bytes`, `number` and `flag`.
    fn field(&mut self, name: &str, value: impl std::fmt::Display) {
        if !self.is_full() {
            write!(self.text, "{name}:{value} ").expect("a string takes all writes");
        }
    }

    fn bytes(&mut self, name: &str, value: &[u8]) {
        if !value.is_empty() {
            let shown = &value[..value.len().min(DESCRIPTION_BYTES_MAX)];
            self.field(name, format_args!("\"{}\"", shown.escape_ascii()));
        }
    }

    fn number(&mut self, name: &str, value: i64) {
        if value != 0 {
            self.field(name, value);
        }
    }

    fn flag(&mut self, name: &str, value: bool) {
        if value {
            self.field(name, value);
        }
    }

    /// Writes a field that is a message.
    fn nested(&mut self, name: &str, write_fields: impl FnOnce(&mut Self)) {
        if !self.is_full() {
            self.text.push_str(name);
            self.text.push_str(":<");
            write_fields(self);
            self.text.push_str("> ");
        }
    }

    fn range(&mut self, request: &pb::RangeRequest) {
        self.bytes("key", &request.key);
        self.bytes("range_end", &request.range_end);
        self.number("limit", request.limit);
        self.number("revision", request.revision);

        if request.sort_order() != SortOrder::None {
            self.field("sort_order", request.sort_order().as_str_name());
        }
        if request.sort_target() != SortTarget::Key {
            self.field("sort_target", request.sort_target().as_str_name());
        }

        self.flag("serializable", request.serializable);
        self.flag("keys_only", request.keys_only);
        self.flag("count_only", request.count_only);
        self.number("min_mod_revision", request.min_mod_revision);
        self.number("max_mod_revision", request.max_mod_revision);
        self.number("min_create_revision", request.min_create_revision);
        self.number("max_create_revision", request.max_create_revision);
    }

    fn put(&mut self, request: &pb::PutRequest) {
        self.bytes("key", &request.key);
        self.field("value_size", request.value.len());
        self.number("lease", request.lease);
        self.flag("prev_kv", request.prev_kv);
        self.flag("ignore_value", request.ignore_value);
        self.flag("ignore_lease", request.ignore_lease);
    }

    fn delete(&mut self, request: &pb::DeleteRangeRequest) {
        self.bytes("key", &request.key);
        self.bytes("range_end", &request.range_end);
        self.flag("prev_kv", request.prev_kv);
    }

    fn txn(&mut self, txn: &pb::TxnRequest) {
        for compare in &txn.compare {
            self.nested("compare", |text| text.compare(compare));
        }
        for (name, branch) in [("success", &txn.success), ("failure", &txn.failure)] {
            self.nested(name, |text| {
                for op in branch {
                    text.operation(op);
                }
            });
        }
    }

    fn compare(&mut self, compare: &pb::Compare) {
        if compare.result() != CompareResult::Equal {
            self.field("result", compare.result().as_str_name());
        }
        self.field("target", compare.target().as_str_name());
        self.bytes("key", &compare.key);
        match &compare.target_union {
            Some(TargetUnion::Version(number)) => self.field("version", number),
            Some(TargetUnion::CreateRevision(number)) => self.field("create_revision", number),
            Some(TargetUnion::ModRevision(number)) => self.field("mod_revision", number),
            Some(TargetUnion::Value(value)) => self.field("value_size", value.len()),
            Some(TargetUnion::Lease(number)) => self.field("lease", number),
            None => {}
        }
        self.bytes("range_end", &compare.range_end);
    }

    fn operation(&mut self, operation: &pb::RequestOp) {
        match &operation.request {
            Some(Request::RequestRange(request)) => self.nested("request_range", |text| text.range(request)),
            Some(Request::RequestPut(request)) => self.nested("request_put", |text| text.put(request)),
            Some(Request::RequestDeleteRange(request)) => {
                self.nested("request_delete_range", |text| text.delete(request));
            }
            Some(Request::RequestTxn(request)) => self.nested("request_txn", |text| text.txn(request)),
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn described(method: &str, message: &impl Message) -> Option<Description> {
        describe(&format!("/etcdserverpb.{method}"), &message.encode_to_vec())
    }

    #[test]
    fn keys_are_described_and_values_only_by_their_size() {
        let key = || Bytes::from_static(b"a\xff\"");
        let put = pb::PutRequest { key: key(), value: "secret".into(), lease: 7, ..Default::default() };
        let content = r#"key:"a\xff\"" value_size:6 lease:7"#;
        assert_eq!(
            described("KV/Put", &put),
            Some(Description { content: content.into(), count: RequestCount::fixed(1) })
        );
        let range = pb::RangeRequest { key: key(), limit: 3, keys_only: true, sort_order: 2, ..Default::default() };
        let content = r#"key:"a\xff\"" limit:3 sort_order:DESCEND keys_only:true"#;
        assert_eq!(described("KV/Range", &range).unwrap().content, content);
        let compare = pb::Compare {
            target: 3,
            key: "k".into(),
            target_union: Some(TargetUnion::Value("secret".into())),
            ..Default::default()
        };
        let op = |request| pb::RequestOp { request: Some(request) };
        let success = vec![op(Request::RequestPut(put)), op(Request::RequestRange(range))];
        let txn = pb::TxnRequest { compare: vec![compare], success, failure: Vec::new() };
        let txn = described("KV/Txn", &txn).unwrap();
        assert_eq!(txn.count, RequestCount { on_success: 2, on_failure: 0 });
        assert!(txn.content.starts_with(r#"compare:<target:VALUE key:"k" value_size:6 > success:<request_put:<key:"#));
        assert!(!txn.content.contains("secret"), "{}", txn.content);
    }

    #[test]
    fn only_requests_to_the_kv_service_are_described() {
        let password = pb::AuthenticateRequest { name: "root".into(), password: "secret".into() };
        assert_eq!(described("Auth/Authenticate", &password), None);
    }

    #[test]
    fn a_long_description_is_cut() {
        let put = pb::PutRequest { key: vec![0; 1 << 20].into(), ..Default::default() };
        let content = described("KV/Put", &put).unwrap().content;
        assert!(content.len() == DESCRIPTION_BYTES_MAX + 3 && content.ends_with("..."), "{} bytes", content.len());
    }
}
