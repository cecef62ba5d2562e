//! A bucket in memory, with the `rules` that providers document and our real servers lack, and with faults.
//!
//! It is also an HTTP proxy for itself, a proxy for one other server, and STS.

use super::Source;
use super::rules::{KEY_ID, Refusal, Request, SECRET};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

/// Names in a page of a listing.
const PAGE_NAMES: usize = 50;

/// Begins each continuation token. Tokens are opaque, and AWS's have characters that a query must escape.
const TOKEN: &str = "1+/=";

/// Whose behaviour it has where the providers differ.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Provider {
    /// Throttles with 503, and deletes a missing object without an error.
    #[default]
    Aws,
    /// Throttles with 429, and reports a missing object.
    Google,
}

/// A response in place of the right one.
#[derive(Clone, Copy, Debug)]
pub(super) enum Wrong {
    /// An error of S3 with this status and code.
    Error(u16, &'static str),
    /// A proxy's page with this status.
    Page(u16),
    /// A well-formed listing without names.
    EmptyListing,
    /// The right response with a flipped bit.
    Flipped,
}

/// What is in the first line of a request that reads an object, and of one that lists a folder.
const READ: &str = "GET /b/p/";
const LIST: &str = "list-type=2";

/// Each wrong response that a reader must survive, with the requests that it applies to.
pub(super) const WRONG_READS: [(&str, Wrong); 10] = [
    (READ, Wrong::Page(404)),
    (READ, Wrong::Page(200)),
    (READ, Wrong::Error(404, "NoSuchKey")),
    (READ, Wrong::Error(400, "RequestTimeout")),
    (READ, Wrong::Error(409, "OperationAborted")),
    (READ, Wrong::Flipped),
    (LIST, Wrong::Page(200)),
    (LIST, Wrong::Page(404)),
    (LIST, Wrong::Error(500, "InternalError")),
    (LIST, Wrong::EmptyListing),
];

#[derive(Default)]
pub(super) struct State {
    pub(super) provider: Provider,
    /// Each is sent once, to the next request whose first line has the text.
    pub(super) wrong: Vec<(String, Wrong)>,
    /// So many further requests are throttled.
    pub(super) throttles: usize,
    /// Accepts a request with any date, as a directory would.
    pub(super) ignores_dates: bool,
    /// Ends each listing after its first page of so many names, without a token.
    pub(super) cuts_listings: Option<usize>,
    /// The keys of all objects that were ever written, and of those that were deleted.
    pub(super) written: BTreeSet<String>,
    pub(super) deleted: BTreeSet<String>,
    /// By bucket and key.
    pub(super) objects: BTreeMap<String, Vec<u8>>,
    pub(super) delay: Duration,
    /// A put beyond so many bytes is refused.
    pub(super) capacity: Option<usize>,
    /// Its policy demands this header of each put.
    pub(super) demands: Option<&'static str>,
    pub(super) forbids_deletes: bool,
    /// Where CONNECT leads.
    pub(super) tunnel: Option<u16>,
    /// The most requests that it has served at once.
    pub(super) most_at_once: usize,
    at_once: usize,
    is_closed: bool,
}

pub(super) struct Mock {
    state: Arc<Mutex<State>>,
    address: SocketAddr,
}

impl Mock {
    /// Starts it, and makes it the location of `source`.
    pub(super) fn serve(source: &mut Source) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let mock = Self { state: Arc::default(), address: listener.local_addr().expect("bound") };
        let state = mock.state.clone();
        thread::spawn(move || {
            for stream in listener.incoming().flatten().take_while(|_| !state.lock().expect("no panic").is_closed) {
                let state = state.clone();
                thread::spawn(move || serve(&stream, &state));
            }
        });
        source.location = "s3://b/p".into();
        source.set("AWS_ENDPOINT_URL", &mock.url());
        source.set("AWS_ACCESS_KEY_ID", KEY_ID);
        source.set("AWS_SECRET_ACCESS_KEY", SECRET);
        mock
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic")
    }

    /// The keys, each after its bucket, that contain `text`.
    pub(super) fn keys(&self, text: &str) -> Vec<String> {
        self.state().objects.keys().filter(|key| key.contains(text)).cloned().collect()
    }

    /// Lets it take no further byte.
    pub(super) fn fill(&self) {
        let mut state = self.state();
        state.capacity = Some(state.objects.values().map(Vec::len).sum());
    }
}

impl Drop for Mock {
    fn drop(&mut self) {
        self.state().is_closed = true;
        let _ = TcpStream::connect(self.address);
    }
}

fn serve(stream: &TcpStream, state: &Mutex<State>) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let (mut reader, mut writer, lock) = (BufReader::new(stream), stream, || state.lock().expect("no panic"));
    loop {
        let head: Vec<_> = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let Some((line, headers)) = head.split_first() else { return Ok(()) };
        let headers = headers.iter().filter_map(|header| header.split_once(": "));
        let headers: BTreeMap<_, _> = headers.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();
        let mut body = vec![0; headers.get("content-length").map_or(0, |bytes| bytes.parse().expect("a number"))];
        reader.read_exact(&mut body)?;
        if line.starts_with("CONNECT ") {
            let server = TcpStream::connect(("127.0.0.1", lock().tunnel.expect("a tunnel")))?;
            writer.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
            thread::scope(|scope| {
                scope.spawn(|| io::copy(&mut &server, &mut writer));
                let _ = io::copy(&mut reader, &mut &server);
                let _ = server.shutdown(Shutdown::Both);
            });
            return Ok(());
        }
        let delay = {
            let mut state = lock();
            state.at_once += 1;
            state.most_at_once = state.most_at_once.max(state.at_once);
            state.delay
        };
        thread::sleep(delay);
        let (status, body) = lock().respond(line, Request::new(line, headers, body));
        let fixed = "etag: \"1\"\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT";
        let head = format!("HTTP/1.1 {status} X\r\n{fixed}\r\ncontent-length: {}\r\n\r\n", body.len());
        writer.write_all(&[head.into_bytes(), body].concat())?;
    }
}

fn error((status, code, message): Refusal) -> (u16, Vec<u8>) {
    (status, format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>").into())
}

impl State {
    fn respond(&mut self, line: &str, request: Request) -> (u16, Vec<u8>) {
        self.at_once -= 1;
        if self.throttles > 0 {
            self.throttles -= 1;
            let status = if self.provider == Provider::Aws { 503 } else { 429 };
            return error((status, "SlowDown", "Send fewer requests".into()));
        }

        let due = self.wrong.iter().position(|(text, _)| line.contains(text));
        match due.map(|position| self.wrong.remove(position).1) {
            None => self.serve(request).unwrap_or_else(error),
            Some(Wrong::Error(status, code)) => error((status, code, String::new())),
            Some(Wrong::Page(status)) => (status, b"<html>Try again later</html>".to_vec()),
            Some(Wrong::EmptyListing) => (200, listing(&[], false).into()),
            Some(Wrong::Flipped) => {
                let (status, mut body) = self.serve(request).unwrap_or_else(error);
                body[20] ^= 1;
                (status, body)
            }
        }
    }

    fn serve(&mut self, request: Request) -> Result<(u16, Vec<u8>), Refusal> {
        if request.query.get("Action").is_some_and(|action| action == "AssumeRoleWithWebIdentity") {
            let credentials = format!(
                "<Credentials><AccessKeyId>{KEY_ID}</AccessKeyId><SecretAccessKey>{SECRET}</SecretAccessKey>\
                 <SessionToken>t0ken</SessionToken><Expiration>2999-01-01T00:00:00Z</Expiration></Credentials>"
            );
            let result = format!("<AssumeRoleWithWebIdentityResult>{credentials}</AssumeRoleWithWebIdentityResult>");
            return Ok((200, format!("<R>{result}</R>").into()));
        }

        request.check_signature()?;
        request.check_body()?;
        if !self.ignores_dates {
            request.check_date()?;
        }

        let bucket = request.header("host").strip_suffix(".s3.invalid").unwrap_or_default();
        let key = format!("{bucket}{}", request.path).trim_matches('/').to_owned();
        let is_full = |capacity| self.objects.values().map(Vec::len).sum::<usize>() + request.body.len() > capacity;
        let refusal = |status, code, message: &str| Err((status, code, message.to_owned()));

        match request.method.as_str() {
            "GET" if request.query.contains_key("list-type") => Ok((200, self.list(&key, &request.query).into())),
            "GET" => self.objects.get(&key).map_or(refusal(404, "NoSuchKey", ""), |found| Ok((200, found.clone()))),
            "PUT" if self.demands.is_some_and(|name| !request.headers.contains_key(name)) => {
                refusal(403, "AccessDenied", "The policy demands encryption")
            }
            "PUT" if self.capacity.is_some_and(is_full) => refusal(400, "QuotaExceeded", "The bucket is full"),
            "PUT" => {
                self.written.insert(key.clone());
                self.objects.insert(key, request.body);
                Ok((200, Vec::new()))
            }
            "DELETE" if self.forbids_deletes => refusal(403, "AccessDenied", "The policy forbids it"),
            "DELETE" => {
                if self.objects.remove(&key).is_none() && self.provider == Provider::Google {
                    return refusal(404, "NoSuchKey", "");
                }
                self.deleted.insert(key);
                Ok((204, Vec::new()))
            }
            _ => refusal(501, "NotImplemented", "Google has no DeleteObjects"),
        }
    }

    fn list(&self, bucket: &str, query: &BTreeMap<String, String>) -> String {
        let prefix = query.get("prefix").map_or("", String::as_str);
        let after = query.get("continuation-token").map_or("", |token| token.strip_prefix(TOKEN).expect("our token"));
        let wanted = query.get("max-keys").map_or(PAGE_NAMES, |count| count.parse().expect("a number"));
        let page_names = wanted.min(self.cuts_listings.unwrap_or(PAGE_NAMES));

        let folder = format!("{bucket}/{prefix}");
        let names = self.objects.keys().filter_map(|key| key.strip_prefix(&folder)?.split_inclusive('/').next());
        let names: BTreeSet<_> = names.filter(|name| *name > after).collect();
        let item = |name: &&str| match self.objects.get(&format!("{folder}{name}")) {
            Some(bytes) if !name.ends_with('/') => format!(
                "<Contents><Key>{prefix}{name}</Key><Size>{}</Size>\
                 <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                bytes.len()
            ),
            _ => format!("<CommonPrefixes><Prefix>{prefix}{name}</Prefix></CommonPrefixes>"),
        };
        let mut page: Vec<_> = names.iter().take(page_names).map(item).collect();
        page.sort();

        let is_truncated = names.len() > page_names;
        if let Some(last) = names.iter().nth(page_names - 1).filter(|_| is_truncated && self.cuts_listings.is_none()) {
            page.push(format!("<NextContinuationToken>{TOKEN}{last}</NextContinuationToken>"));
        }
        listing(&page, is_truncated)
    }
}

fn listing(items: &[String], is_truncated: bool) -> String {
    format!("<ListBucketResult><IsTruncated>{is_truncated}</IsTruncated>{}</ListBucketResult>", items.concat())
}
