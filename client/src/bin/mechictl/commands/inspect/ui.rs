//! `ui`: serves a read-only page on loopback, to the browser that has opened the printed link.
//!
//! A link may end up on a browser's command line, where all users of the machine can read it. So each link works only
//! once, and redirects to a path with a second token that is printed nowhere. We do not use a cookie, since the browser
//! would also send it to servers on the host's other ports. Another user could still open the link first, so on Linux
//! the connections of other users are refused.

use super::cluster::Cluster;
use super::samples::Samples;
use super::{api, hex, load, number, owner};
use crate::call::Call;
use crate::exit::{ERROR, Exit, bad_args};
use crate::limits::{UI_CONNECTIONS_MAX, UI_HEAD_BYTES_MAX, UI_HEAD_TIME_MAX};
use crate::output::{complain, say};
use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use http::header::{CONTENT_TYPE, HOST, LOCATION, ORIGIN};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use std::convert::Infallible;
use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

/// The page's static files, each with its path, MIME type and content.
const FILES: [(&str, &str, &str); 9] = [
    ("", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("style.css", "text/css; charset=utf-8", include_str!("page/style.css")),
    ("icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
    ("app.js", SCRIPT, include_str!("page/app.js")),
    ("chart.js", SCRIPT, include_str!("page/chart.js")),
    ("colour.js", SCRIPT, include_str!("page/colour.js")),
    ("difference.js", SCRIPT, include_str!("page/difference.js")),
    ("keys.js", SCRIPT, include_str!("page/keys.js")),
    ("parts.js", SCRIPT, include_str!("page/parts.js")),
];
const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The headers of every response. With trusted types, the browser refuses to turn a string into markup.
const HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'",
    ),
    ("referrer-policy", "no-referrer"),
    ("cache-control", "no-store"),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cross-origin-opener-policy", "same-origin"),
];

/// The pause after a failed `accept`, for example when the process is out of file descriptors.
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

struct Site {
    cluster: Cluster,
    samples: Samples,
    address: SocketAddr,
    /// The local users who may connect.
    allowed_uids: Vec<u32>,
    /// The token of the link that has not been used yet.
    link: Mutex<String>,
    /// The token in the path of the page's files and requests.
    page: String,
}

pub(crate) async fn run(call: &mut Call) -> Result<(), Exit> {
    if !call.args().is_empty() {
        return Err(bad_args("ui takes no arguments"));
    }
    let port = number(call, "port", 0, u16::MAX.into())? as u16;
    let allowed_uids = allowed_uids(call)?;

    let cluster = Cluster::open(call).await?;
    let view = cluster.poll(load::WINDOW).await;
    if view["revision"].is_null() {
        return Err(Exit::new(ERROR, view["error"].as_str().unwrap_or_default()));
    }

    let failed = |error| Exit::new(ERROR, format!("listen on 127.0.0.1:{port}: {error}"));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    let link = Mutex::new(token());
    let site = Arc::new(Site { cluster, samples: Samples::default(), address, allowed_uids, link, page: token() });

    let collecting = site.clone();
    tokio::spawn(async move { collecting.samples.collect(&collecting.cluster).await });

    complain("Open this link in a browser. It works once; then the next one is printed. Ctrl-C stops.");
    say!("http://{address}/{}", site.link.lock());
    accept_for_ever(listener, site).await
}

/// Serves each connection in a task of its own. At the bound on connections, further ones wait.
async fn accept_for_ever(listener: TcpListener, site: Arc<Site>) -> Result<(), Exit> {
    let permits = Arc::new(Semaphore::new(UI_CONNECTIONS_MAX));
    loop {
        let permit = permits.clone().acquire_owned().await.expect("it is never closed");
        let Ok((stream, from)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY).await;
            continue;
        };

        let site = site.clone();
        tokio::spawn(async move {
            site.serve_connection(stream, from).await;
            drop(permit);
        });
    }
}

/// The users who may connect: this program's user, the user who started it with sudo, the user in `--allow-uid`, and
/// root, who can read everything anyway.
fn allowed_uids(call: &Call) -> Result<Vec<u32>, Exit> {
    let sudo_uid = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse().ok());
    let flag_uid = number(call, "allow-uid", 0, u32::MAX)?;
    Ok(vec![0, rustix::process::geteuid().as_raw(), sudo_uid.unwrap_or(0), flag_uid])
}

impl Site {
    async fn serve_connection(&self, stream: TcpStream, from: SocketAddr) {
        let refusal = self.refusal_of(from).await;
        let service = service_fn(|request| self.serve(request, refusal.as_deref()));

        let mut server = http1::Builder::new();
        server.timer(TokioTimer::new()).header_read_timeout(UI_HEAD_TIME_MAX).max_buf_size(UI_HEAD_BYTES_MAX);
        // Ignore errors, since browsers routinely drop connections.
        let _ = server.serve_connection(TokioIo::new(stream), service).await;
    }

    /// Checks the local user at the other end of a connection. Returns the reason for refusing them, or `None` if they
    /// are allowed.
    async fn refusal_of(&self, from: SocketAddr) -> Option<String> {
        if !cfg!(target_os = "linux") {
            return None;
        }

        let to = self.address;
        match tokio::task::spawn_blocking(move || owner::of_socket(from, to)).await.ok().flatten() {
            Some(uid) if self.allowed_uids.contains(&uid) => None,
            Some(uid) => Some(format!("This page is another user's. To share it, start it with --allow-uid={uid}.\n")),
            None => Some("mechictl cannot tell from /proc/net/tcp which user has connected.\n".to_owned()),
        }
    }

    /// Answers `/LINK_TOKEN` with a redirection, and `/PAGE_TOKEN/FILE` with that file. All else is forbidden.
    async fn serve(&self, request: Request<Incoming>, refusal: Option<&str>) -> Result<Response<String>, Infallible> {
        let (head, _) = request.into_parts();
        let path = head.uri.path().trim_start_matches('/');
        let (token, file) = path.split_once('/').map_or((path, None), |(token, file)| (token, Some(file)));
        let is_allowed = refusal.is_none() && head.method == Method::GET && is_from_page_or_user(&head.headers);

        let mut response = match file {
            Some(file) if is_allowed && equals(token, &self.page) => self.content(file, head.uri.query()).await,
            None if is_allowed && self.redeem(token) => {
                let mut response = respond(StatusCode::SEE_OTHER, "text/plain", "");
                response.headers_mut().insert(LOCATION, format!("/{}/", self.page).parse().expect("it is ASCII"));
                response
            }
            _ => {
                let why = refusal.unwrap_or("Open the last link that mechictl has printed.\n");
                respond(StatusCode::FORBIDDEN, "text/plain", why)
            }
        };

        for (name, value) in HEADERS {
            response.headers_mut().insert(name, HeaderValue::from_static(value));
        }
        Ok(response)
    }

    /// Checks whether `given` is the token of the current link. If so, invalidates that link and prints a new one.
    fn redeem(&self, given: &str) -> bool {
        let mut link = self.link.lock();
        if !equals(given, &link) {
            return false;
        }

        *link = token();
        let line = format!("http://{}/{link}", self.address);
        // Print on another thread. The write may block if standard output is a pipe whose reader stopped after the
        // first link.
        tokio::task::spawn_blocking(move || writeln!(std::io::stdout(), "{line}"));
        true
    }

    /// One of the page's files, or else the answer to one of its requests.
    async fn content(&self, file: &str, query: Option<&str>) -> Response<String> {
        if let Some((_, kind, content)) = FILES.iter().find(|(path, ..)| *path == file) {
            return respond(StatusCode::OK, kind, *content);
        }
        let answer = api::answer(&self.cluster, &self.samples, file, query.unwrap_or_default()).await;
        let json = answer.unwrap_or_else(|why| serde_json::json!({ "refused": why }));
        respond(StatusCode::OK, "application/json", json.to_string())
    }
}

/// Whether a request comes from the page or from the user, and not from another site.
fn is_from_page_or_user(headers: &HeaderMap) -> bool {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());

    // Require a loopback name, since a DNS rebinding attack would send the attacker's host name. Accept any port, since
    // the user may connect through a tunnel.
    let host = text(HOST.as_str()).unwrap_or_default();
    let name = host.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(host, |(name, _)| name);
    let names_loopback = matches!(name, "127.0.0.1" | "localhost" | "[::1]");

    let has_own_origin = text(ORIGIN.as_str()).is_none_or(|origin| origin.strip_prefix("http://") == Some(host));
    let is_same_site = matches!(text("sec-fetch-site"), None | Some("none" | "same-origin"));
    // Allow navigations from other sites, since the user may click the link in a web-based terminal.
    let is_navigation = text("sec-fetch-dest") == Some("document");

    names_loopback && has_own_origin && (is_same_site || is_navigation)
}

fn token() -> String {
    let mut bytes = [0; 16];
    SystemRandom::new().fill(&mut bytes).expect("the operating system has random numbers");
    hex(&bytes)
}

/// Compares two tokens by their digests, so that the comparison's duration reveals nothing about the secret.
fn equals(given: &str, token: &str) -> bool {
    digest(&SHA256, given.as_bytes()).as_ref() == digest(&SHA256, token.as_bytes()).as_ref()
}

fn respond(status: StatusCode, kind: &'static str, body: impl Into<String>) -> Response<String> {
    let response = Response::builder().status(status).header(CONTENT_TYPE, kind);
    response.body(body.into()).expect("its parts are valid")
}
