//! Servers on loopback: the API, and a mock of a kubelet or a webhook. Also certificates from the API's signers.

use super::with;
use crate::fixture::Client;
use axum::body::{Body, to_bytes};
use axum::http::{Request, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use mechi_apiserver::https::roots;
use mechi_pki::{Certificate, Verifier, file};
use rcgen::{CertificateParams, DnType, KeyPair};
use serde_json::{Value, json};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::sign::SingleCertAndKey;
use tokio_rustls::{TlsAcceptor, TlsConnector};

pub(super) const REQUESTS: &str = "/apis/certificates.k8s.io/v1/certificatesigningrequests";

pub(super) type Identity = Arc<SingleCertAndKey>;

/// A CertificateSigningRequest with its key. `signer` lacks its domain; an empty group is left out.
pub(super) fn signing_request(signer: &str, user: &str, group: &str, hosts: &[&str]) -> (Value, KeyPair) {
    let hosts: Vec<String> = hosts.iter().map(|&host| host.to_owned()).collect();
    let (mut params, key) = (CertificateParams::new(hosts).unwrap(), KeyPair::generate().unwrap());
    params.distinguished_name.push(DnType::CommonName, user);
    let types = [DnType::OrganizationName, DnType::CustomDnType(vec![2, 5, 4, 10])];
    for (kind, group) in types.into_iter().zip(group.split_whitespace()) {
        params.distinguished_name.push(kind, group);
    }
    let request = BASE64_STANDARD.encode(params.serialize_request(&key).unwrap().pem().unwrap());
    let usages = ["digital signature", if signer == "kubelet-serving" { "server auth" } else { "client auth" }];
    let spec = json!({"request": request, "signerName": format!("kubernetes.io/{signer}"), "usages": usages});
    (json!({"metadata": {"generateName": "r-"}, "spec": spec}), key)
}

/// Creates a request and gives it a condition. Returns its status.
pub(super) async fn decide(admin: &Client, request: Value, verdict: &str, query: &str) -> Value {
    let name = admin.create(REQUESTS, request).await["metadata"]["name"].take();
    let patch = json!({"status": {"conditions": [{"type": verdict, "status": "True"}]}});
    let (code, mut decided) =
        admin.patch(&format!("{REQUESTS}/{}/approval{query}", name.as_str().unwrap()), patch).await;
    assert_eq!(code, 200, "{decided}");
    decided["status"].take()
}

pub(super) fn certificates(status: &Value) -> Vec<Certificate> {
    let pem = status["certificate"].as_str().unwrap_or_else(|| panic!("there is no certificate in {status}"));
    file::certificates(&BASE64_STANDARD.decode(pem).unwrap()).unwrap()
}

pub(super) async fn identity(admin: &Client, (request, key): (Value, KeyPair)) -> Identity {
    let chain = certificates(&decide(admin, request, "Approved", "").await);
    let key = file::private_key(key.serialize_pem().as_bytes()).unwrap();
    Arc::new(mechi_pki::certified_key(&chain, key).unwrap().into())
}

fn verifier(admin: &Client) -> Verifier {
    Verifier::new(Arc::new(roots(admin.api.authority().as_bytes()).unwrap()))
}

/// The API on a port, until this is dropped.
pub(super) struct Served {
    admin: Client,
    address: SocketAddr,
    _task: JoinSet<()>,
}

impl Served {
    pub(super) async fn start(admin: &Client, advertised: Option<SocketAddr>) -> Self {
        let (socket, mut task) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), JoinSet::new());
        let address = socket.local_addr().unwrap();
        task.spawn(admin.api.clone().serve(socket, admin.api.credentials(advertised.unwrap_or(address)).unwrap()));
        let served = Self { admin: admin.clone(), address, _task: task };
        served.connect("localhost", None).await.unwrap();
        served
    }

    pub(super) async fn connect(&self, name: &str, own: Option<Identity>) -> std::io::Result<TlsStream<TcpStream>> {
        let tls =
            mechi_pki::client_builder().dangerous().with_custom_certificate_verifier(Arc::new(verifier(&self.admin)));
        let tls = match own {
            Some(own) => tls.with_client_cert_resolver(own),
            None => tls.with_no_client_auth(),
        };
        let stream = TcpStream::connect(self.address).await?;
        TlsConnector::from(Arc::new(tls)).connect(mechi_pki::server_name(name).unwrap(), stream).await
    }

    /// Sends a request with a certificate, or without one as the administrator.
    pub(super) async fn send(&self, mut request: Request<Body>, own: Option<Identity>) -> Response<Body> {
        if own.is_none() {
            request.headers_mut().insert("authorization", format!("Bearer {}", self.admin.token).parse().unwrap());
        }
        let stream = TokioIo::new(self.connect("localhost", own).await.unwrap());
        let (mut sender, connection) = hyper::client::conn::http1::handshake(stream).await.unwrap();
        tokio::spawn(connection.with_upgrades());
        sender.send_request(request).await.unwrap().map(Body::new)
    }
}

pub(super) async fn text(response: Response<Body>) -> (u16, String) {
    let (head, body) = response.into_parts();
    (head.status.as_u16(), String::from_utf8(to_bytes(body, usize::MAX).await.unwrap().into()).unwrap())
}

/// A server with a certificate of the API's CA, until this is dropped.
pub(super) struct Mock {
    pub(super) port: u16,
    pub(super) connections: Arc<AtomicUsize>,
    /// Each request's `client`, `method`, `uri`, `headers` and `body`.
    requests: Arc<Mutex<Vec<Value>>>,
    _task: JoinSet<()>,
}

impl Mock {
    /// `answer` gets a request, and its body as JSON.
    pub(super) async fn start(
        admin: &Client,
        host: &str,
        answer: impl Fn(Request<()>, &Value) -> Response<Body> + Clone + Send + Sync + 'static,
    ) -> Self {
        let own = identity(admin, signing_request("kubelet-serving", "system:node:n", "system:nodes", &[host])).await;
        let tls = mechi_pki::server_builder().with_client_cert_verifier(Arc::new(verifier(admin).optional()));
        let tls = TlsAcceptor::from(Arc::new(tls.with_cert_resolver(own)));
        let (socket, mut task) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), JoinSet::new());
        let (port, requests) = (socket.local_addr().unwrap().port(), Arc::<Mutex<Vec<Value>>>::default());
        let connections = Arc::<AtomicUsize>::default();
        let (seen, count) = (requests.clone(), connections.clone());
        task.spawn(async move {
            while let Ok((stream, _)) = socket.accept().await {
                count.fetch_add(1, Relaxed);
                let Ok(stream) = tls.accept(stream).await else { continue };
                let client = stream.get_ref().1.peer_certificates();
                let client = json!({"client": client.map(|chain| Certificate::parse(&chain[0]).unwrap().common_name)});
                let (seen, answer) = (seen.clone(), answer.clone());
                let service = service_fn(move |request: Request<hyper::body::Incoming>| {
                    let (seen, answer, client) = (seen.clone(), answer.clone(), client.clone());
                    async move {
                        let (head, body) = request.into_parts();
                        let body = to_bytes(Body::new(body), usize::MAX).await.unwrap();
                        let body: Value = serde_json::from_slice(&body).unwrap_or_default();
                        let (method, uri, headers) =
                            (head.method.as_str(), head.uri.to_string(), format!("{:?}", head.headers));
                        let request = json!({"method": method, "uri": uri, "headers": headers, "body": body});
                        seen.lock().unwrap().push(with(client, request));
                        Ok::<_, Infallible>(answer(Request::from_parts(head, ()), &body))
                    }
                });
                let http = hyper::server::conn::http1::Builder::new();
                tokio::spawn(http.serve_connection(TokioIo::new(stream), service).with_upgrades());
            }
        });
        Self { port, connections, requests, _task: task }
    }

    pub(super) fn last_request(&self) -> Value {
        self.requests.lock().unwrap().last().cloned().unwrap_or_default()
    }
}
