//! etcd's `request stats` log line for slow unary requests. It shows keys, never values.

use crate::api::grpc::limits::{DESCRIPTION_BYTES_MAX, KEPT_REQUEST_BYTES_MAX};
use crate::api::grpc::range_body;
use crate::member::handle::RangeReply;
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
pub struct Watched {
    began: Instant,
    remote: Option<SocketAddr>,
    /// The size of the request.
    pub bytes: usize,
    request: Kept,
}

/// The data that is kept to describe a request if it turns out to be slow.
enum Kept {
    Message(Bytes),
    /// A long message is described when it comes, so that its memory is free as soon as the store has it.
    Description(Option<Description>),
}

/// The logged description of a KV request. Other services' requests are logged without counts or content.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Description {
    content: String,
    /// The number of operations in each branch of a txn; for other requests both numbers are equal.
    counts: [usize; 2],
}

/// The logged summary of a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Answered {
    /// Keys that were found or deleted.
    count: i64,
    /// The size of the response.
    pub bytes: u64,
    /// Whether a transaction's first branch was done.
    succeeded: bool,
}

impl Answered {
    /// Looks at the answer of any method but Range.
    pub fn message<A: Message + 'static>(answer: &A) -> Self {
        let any: &dyn Any = answer;
        let deleted = any.downcast_ref::<pb::DeleteRangeResponse>().map(|response| response.deleted);
        let succeeded = any.downcast_ref::<pb::TxnResponse>().is_some_and(|response| response.succeeded);
        Self { count: deleted.unwrap_or_default(), bytes: answer.encoded_len() as u64, succeeded }
    }

    /// Looks at the answer of Range; its size is that of its key-values.
    pub fn range(reply: &RangeReply) -> Self {
        Self { count: reply.count, bytes: range_body::kvs_bytes(reply), succeeded: true }
    }
}

impl Watched {
    /// Begins when a request is handed to its handler.
    pub fn begin(method: Option<&Arc<Method>>, message: Bytes, remote: Option<SocketAddr>) -> Self {
        let bytes = message.len();
        let request = match method {
            Some(method) if bytes > KEPT_REQUEST_BYTES_MAX => Kept::Description(describe(method.path(), &message)),
            _ => Kept::Message(message),
        };
        Self { began: Instant::now(), remote, bytes, request }
    }

    /// The time since the handler started.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Writes the line: a warning if the request was slow, else, as etcd does, one for debugging.
    pub fn log(&self, method: &Method, took: Duration, answer: Answered) {
        let described = match &self.request {
            Kept::Message(message) => describe(method.path(), message),
            Kept::Description(description) => description.clone(),
        };
        // etcd shows -1 for what it does not count.
        let none = (-1, -1, -1, -1, String::new());
        let (count, size, found, answer_size, content) = described.map_or(none, |Description { content, counts }| {
            let count = counts[usize::from(!answer.succeeded)];
            (count as i64, self.bytes as i64, answer.count, answer.bytes as i64, content)
        });
        let start = timestamp(SystemTime::now().checked_sub(took).unwrap_or(UNIX_EPOCH));
        let spent = format!("{took:?}");
        let remote = self.remote.map_or("No remote client info.".to_owned(), |remote| remote.to_string());
        macro_rules! line {
            ($level:expr) => {
                tracing::event!(
                    $level,
                    {
                        "start time" = start,
                        "time spent" = spent,
                        "remote" = remote,
                        "response type" = method.path(),
                        "request count" = count,
                        "request size" = size,
                        "response count" = found,
                        "response size" = answer_size,
                        "request content" = content
                    },
                    "request stats"
                )
            };
        }
        if method.is_slow(took) { line!(Level::WARN) } else { line!(Level::DEBUG) }
    }
}

/// Describes a request to the KV service; `None` for another method, whose request may hold a password.
fn describe(path: &str, message: &[u8]) -> Option<Description> {
    let mut text = Text::default();
    // The message was already decoded once, so decoding cannot fail here.
    let counts = match path {
        "/etcdserverpb.KV/Range" => {
            text.range(&pb::RangeRequest::decode(message).ok()?);
            [0, 0]
        }
        "/etcdserverpb.KV/Put" => {
            text.put(&pb::PutRequest::decode(message).ok()?);
            [1, 1]
        }
        "/etcdserverpb.KV/DeleteRange" => {
            text.delete(&pb::DeleteRangeRequest::decode(message).ok()?);
            [0, 0]
        }
        "/etcdserverpb.KV/Txn" => {
            let txn = pb::TxnRequest::decode(message).ok()?;
            text.txn(&txn);
            [txn.success.len(), txn.failure.len()]
        }
        _ => return None,
    };
    Some(Description { content: text.end(), counts })
}

/// A request in protobuf's text form, without its values and of bounded length.
#[derive(Default)]
struct Text(String);

impl Text {
    fn is_full(&self) -> bool {
        self.0.len() > DESCRIPTION_BYTES_MAX
    }

    fn end(mut self) -> String {
        if self.is_full() {
            // Everything in it is ASCII, so that it can be cut anywhere.
            self.0.truncate(DESCRIPTION_BYTES_MAX);
            self.0.push_str("...");
        }
        self.0.truncate(self.0.trim_end().len());
        self.0
    }

    fn field(&mut self, name: &str, value: impl std::fmt::Display) {
        if !self.is_full() {
            write!(self.0, "{name}:{value} ").expect("a string takes all writes");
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

    /// A message within the message.
    fn nested(&mut self, name: &str, write: impl FnOnce(&mut Self)) {
        if !self.is_full() {
            self.0.extend([name, ":<"]);
            write(self);
            self.0.push_str("> ");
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
            self.nested(name, |text| branch.iter().for_each(|op| text.operation(op)));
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
        assert_eq!(described("KV/Put", &put), Some(Description { content: content.into(), counts: [1, 1] }));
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
        assert_eq!(txn.counts, [2, 0]);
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
