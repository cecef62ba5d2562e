//! A proxy in front of a member that records the requests of each run of `mechictl`.
//!
//! Two runs can be compared only if they get the same responses. So the proxy repeats its first response to each
//! request, and itself answers the requests that would change the member.

use anyhow::Result;
use bytes::Bytes;
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, HeaderValue, Response, request};
use mechi_harness::port::Port;
use mechi_harness::wire::frame;
use mechi_proto::etcdserverpb as pb;
use mechi_proto::mvccpb::KeyValue;
use prost::Message;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

/// The methods that get an empty response, and do not reach the member. `Set` and `Delete` change quota rules.
#[rustfmt::skip]
const WITHHELD: &[&str] = &[
    "Compact", "Defragment", "Downgrade", "MoveLeader", "LeaseRevoke", "AuthEnable", "AuthDisable",
    "MemberAdd", "MemberRemove", "MemberUpdate", "MemberPromote", "Set", "Delete",
    "UserAdd", "UserDelete", "UserChangePassword", "UserGrantRole", "UserRevokeRole",
    "RoleAdd", "RoleDelete", "RoleGrantPermission", "RoleRevokePermission",
];

/// The methods whose streams do not end.
const ENDLESS: [&str; 2] = ["Watch", "LeaseKeepAlive"];

/// A request, or the first message of a stream.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Request {
    pub(super) method: String,
    message: Bytes,
    has_token: bool,
    /// Whether its timeout is above ten minutes. The exact time differs between runs.
    has_long_timeout: bool,
}

/// The requests of one run, in the order of their arrival.
#[derive(Clone, Default)]
pub(super) struct Log(Arc<Mutex<Vec<Request>>>);

impl Log {
    pub(super) fn requests(&self) -> Vec<Request> {
        lock(&self.0).clone()
    }

    fn add(&self, head: &request::Parts, message: Bytes) {
        let has_token = head.headers.contains_key("token");
        let timeout = head.headers.get("grpc-timeout").and_then(|value| value.to_str().ok()).unwrap_or_default();
        // The header has eight digits at most, so up to 100 s it counts microseconds.
        let has_long_timeout = timeout.strip_suffix('m').is_some_and(|ms| ms.parse().is_ok_and(|ms: u64| ms > 600_000));
        lock(&self.0).push(Request { method: method(head).to_owned(), message, has_token, has_long_timeout });
    }
}

pub(super) struct Recorder {
    port: Port,
    /// How the next connections are served.
    route: Arc<Mutex<Route>>,
    _runtime: Runtime,
}

#[derive(Clone, Default)]
struct Route {
    member: String,
    log: Log,
    /// Whether all requests reach the member.
    is_transparent: bool,
    replies: Arc<Mutex<HashMap<(String, Bytes), Reply>>>,
}

#[derive(Clone)]
struct Reply {
    headers: HeaderMap,
    body: Bytes,
    /// `None` if the headers hold the status.
    trailers: Option<HeaderMap>,
}

impl Recorder {
    pub(super) fn start(member: String) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let port = Port::keep();
        let listener = runtime.block_on(TcpListener::bind(("127.0.0.1", port.number()))).expect("the port is kept");

        let route = Arc::new(Mutex::new(Route { member, ..Route::default() }));
        let current = route.clone();
        runtime.spawn(async move {
            while let Ok((socket, _)) = listener.accept().await {
                let route = lock(&current).clone();
                tokio::spawn(route.serve(socket));
            }
        });
        Self { port, route, _runtime: runtime }
    }

    pub(super) fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.port.number())
    }

    /// Begins the log of a run. Late requests of earlier runs do not get into it.
    pub(super) fn begin_run(&self, is_transparent: bool) -> Log {
        let mut route = lock(&self.route);
        route.is_transparent = is_transparent;
        route.log = Log::default();
        route.log.clone()
    }
}

impl Route {
    async fn serve(self, mut socket: TcpStream) -> Result<()> {
        socket.set_nodelay(true)?;

        // HTTP/2 begins with `PRI`. Other connections ask for metrics, or probe for TLS.
        let mut first = [0];
        socket.peek(&mut first).await?;
        if first != *b"P" {
            tokio::io::copy_bidirectional(&mut socket, &mut TcpStream::connect(&self.member).await?).await?;
            return Ok(());
        }

        let mut connection = h2::server::handshake(socket).await?;
        while let Some((request, respond)) = connection.accept().await.transpose()? {
            let (head, body) = request.into_parts();
            if self.is_transparent || ENDLESS.contains(&method(&head)) {
                tokio::spawn(self.clone().pass(head, body, respond));
            } else {
                tokio::spawn(self.clone().repeat(head, body, respond));
            }
        }
        Ok(())
    }

    /// Passes a call on as its messages come.
    async fn pass(self, head: request::Parts, mut body: RecvStream, mut respond: SendResponse<Bytes>) -> Result<()> {
        let (response, mut requests) = self.open(head.clone()).await?;
        tokio::spawn(async move {
            let first = next_data(&mut body).await?.unwrap_or_default();
            self.log.add(&head, first.clone());
            requests.send_data(first, false)?;

            while let Some(data) = next_data(&mut body).await? {
                requests.send_data(data, false)?;
            }
            anyhow::Ok(requests.send_data(Bytes::new(), true)?)
        });

        let (head, mut body) = response.await?.into_parts();
        let mut responses = respond.send_response(Response::from_parts(head, ()), body.is_end_stream())?;
        while let Some(data) = next_data(&mut body).await? {
            responses.send_data(data, false)?;
        }
        Ok(responses.send_trailers(body.trailers().await?.unwrap_or_default())?)
    }

    /// Answers a request as the first equal one was answered.
    async fn repeat(self, head: request::Parts, mut body: RecvStream, mut respond: SendResponse<Bytes>) -> Result<()> {
        let message = all_data(&mut body).await?;
        self.log.add(&head, message.clone());

        let key = (method(&head).to_owned(), message.clone());
        let known = own_reply(&key.0).or_else(|| lock(&self.replies).get(&key).cloned());
        let reply = match known {
            Some(reply) => reply,
            None => self.ask(head, message).await?,
        };
        lock(&self.replies).insert(key, reply.clone());

        let mut response = Response::new(());
        *response.headers_mut() = reply.headers;
        let mut stream = respond.send_response(response, reply.trailers.is_none())?;
        if let Some(trailers) = reply.trailers {
            stream.send_data(reply.body, false)?;
            stream.send_trailers(trailers)?;
        }
        Ok(())
    }

    async fn ask(&self, head: request::Parts, message: Bytes) -> Result<Reply> {
        let (response, mut stream) = self.open(head).await?;
        stream.send_data(message, true)?;

        let (head, mut stream) = response.await?.into_parts();
        let body = all_data(&mut stream).await?;
        Ok(Reply { headers: head.headers, body, trailers: stream.trailers().await? })
    }

    async fn open(&self, head: request::Parts) -> Result<(h2::client::ResponseFuture, SendStream<Bytes>)> {
        let socket = TcpStream::connect(&self.member).await?;
        socket.set_nodelay(true)?;

        let (sender, connection) = h2::client::handshake(socket).await?;
        tokio::spawn(connection);
        Ok(sender.ready().await?.send_request(http::Request::from_parts(head, ()), false)?)
    }
}

/// The reply to a method that must not reach the member.
fn own_reply(method: &str) -> Option<Reply> {
    let old = KeyValue { key: "key".into(), value: "old".into(), ..KeyValue::default() };
    let message = match method {
        "Put" => pb::PutResponse { prev_kv: Some(old), ..Default::default() }.encode_to_vec(),
        "DeleteRange" => pb::DeleteRangeResponse { prev_kvs: vec![old], ..Default::default() }.encode_to_vec(),
        _ if WITHHELD.contains(&method) => Vec::new(),
        _ => return None,
    };

    let one =
        |name, value| HeaderMap::from_iter([(http::HeaderName::from_static(name), HeaderValue::from_static(value))]);
    let headers = one("content-type", "application/grpc");
    Some(Reply { headers, body: frame(&message, false), trailers: Some(one("grpc-status", "0")) })
}

fn method(head: &request::Parts) -> &str {
    head.uri.path().rsplit('/').next().unwrap_or_default()
}

async fn next_data(stream: &mut RecvStream) -> Result<Option<Bytes>> {
    let Some(data) = stream.data().await.transpose()? else { return Ok(None) };
    stream.flow_control().release_capacity(data.len())?;
    Ok(Some(data))
}

async fn all_data(stream: &mut RecvStream) -> Result<Bytes> {
    let mut all = Vec::new();
    while let Some(data) = next_data(stream).await? {
        all.extend_from_slice(&data);
    }
    Ok(all.into())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no holder panics")
}
