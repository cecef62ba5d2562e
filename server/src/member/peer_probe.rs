//! Finds out what runs at the peer URLs of other members, for the guards of a start and of a recovery.
//!
//! These safety checks must know whether other members are running. If a running member were considered stopped, two
//! clusters could accept writes. So only an answer counts. A failure proves nothing, not even a refused connection,
//! which a firewall can cause. A member that does not answer may run, until the operator names it as lost.
//!
//! [`survey()`] uses ordinary HTTP requests, which need no member identity, and distinguishes Mechi from etcd. A
//! [`Census`] sorts the replies into members that are running and members that may be.

use super::peer_client::{self, Failure};
use super::peer_info::{ClusterInfo, PATH, PROCESS};
use crate::config::Config;
use crate::config::urls::Url;
use crate::peer::{self, Transport};
use crate::tls::Tls;
use futures_util::future::join_all;
use mechi_proto::etcdserverpb as pb;
use serde::de::IgnoredAny;
use std::collections::BTreeMap;
use std::fmt;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

/// A path that etcd serves on its peer URLs, but that Mechi does not.
const ETCD_PATH: &str = "/raft/probing";

/// The HTTP status for [`PATH`] while the responding process still waits to take over from etcd.
pub const STILL_ETCD_STATUS: u16 = 409;

/// What runs at a peer URL.
#[derive(Clone, Debug)]
pub enum Found {
    /// A member that has read its data.
    Member(Box<ClusterInfo>),
    /// A member that is reading its data.
    Loading,
    /// A member without data that is not part of a cluster yet.
    Blank,
    /// A member of an etcd cluster, or a Mechi process that waits to take over such a cluster.
    Etcd,
    /// There was no response.
    Failed(Failure),
}

/// The reply from one peer URL.
#[derive(Clone, Debug)]
pub struct Reply {
    /// The member that was expected there.
    pub id: u64,
    /// Its name; empty if it is not known.
    pub name: String,
    /// The URL.
    pub url: Url,
    /// What runs there.
    pub found: Found,
}

/// Probes all URLs of these members concurrently, without retries. Replies from this process itself are left out.
pub async fn survey(
    members: impl IntoIterator<Item = (&pb::Member, Vec<Url>)>,
    config: &Config,
    tls: Option<&Tls>,
) -> Vec<Reply> {
    let transport = Transport::brief(config, tls);
    let began = Instant::now();

    // Some name servers take many seconds to say that a stopped machine has no address, and a start must not wait for
    // that. The first response shows how fast the name server can be, and so sets a deadline for the other lookups.
    let lookup_deadline = &watch::Sender::new(None);

    let ask_one = |id: u64, name: String, url: Url| async move {
        let found = tokio::select! {
            found = probe(&url, transport) => found,
            failure = late_lookup(&url, lookup_deadline.subscribe()) => Err(failure),
        };
        if found.is_ok() {
            let deadline = Instant::now() + began.elapsed() + transport.timeouts.connect;
            lookup_deadline.send_modify(|stored: &mut Option<Instant>| {
                stored.get_or_insert(deadline);
            });
        }
        Reply { id, name, url, found: found.unwrap_or_else(Found::Failed) }
    };

    let mut questions = Vec::new();
    for (member, urls) in members {
        for url in urls {
            questions.push(ask_one(member.id, name_of(member, &url, config), url));
        }
    }

    let mut replies = join_all(questions).await;
    replies.retain(|reply| reply.info().is_none_or(|info| info.process != *PROCESS));
    replies
}

/// The name by which the operator knows the member at `url`. Until it is published, only the flags have it.
fn name_of(member: &pb::Member, url: &Url, config: &Config) -> String {
    let in_flags =
        config.initial_cluster.iter().flatten().find(|(_, urls)| member.name.is_empty() && urls.contains(url));
    in_flags.map_or(&member.name, |(name, _)| name).clone()
}

/// A member's peer URLs in the list of members.
pub fn listed_urls(member: &pb::Member) -> Vec<Url> {
    // This drops no URL in practice, because URLs are validated before they enter the log.
    member.peer_ur_ls.iter().filter_map(|url| Url::parse(url).ok()).collect()
}

/// Resolves if the host of `url` is still being looked up at the `deadline`, and never otherwise.
async fn late_lookup(url: &Url, mut deadline: watch::Receiver<Option<Instant>>) -> Failure {
    let host = peer::host(url);
    let late = async {
        let deadline = deadline.wait_for(Option::is_some).await.ok().and_then(|deadline| *deadline);
        sleep_until(deadline.expect("the survey holds the sender")).await;
    };

    tokio::select! {
        biased;
        _ = mechi_net::lookup(host, url.port()) => std::future::pending().await,
        () = late => Failure::Unreachable(format!("no address for {host} long after other members have responded")),
    }
}

/// Finds out what runs at `url`, with up to two requests.
async fn probe(url: &Url, transport: Transport<'_>) -> Result<Found, Failure> {
    let unreadable = |error| Failure::Silent(format!("its response cannot be read: {error}"));

    let lacks_info_route = match peer_client::get(url, transport, PATH).await? {
        (200, body) => {
            let info: Box<ClusterInfo> = serde_json::from_slice(&body).map_err(unreadable)?;
            return if info.member_id == 0 { Err(unknown_program()) } else { Ok(Found::Member(info)) };
        }
        (STILL_ETCD_STATUS, _) => return Ok(Found::Etcd),
        (status, _) => status == 404,
    };

    if lacks_info_route {
        let (status, _) = peer_client::get(url, transport, ETCD_PATH).await?;
        return if status == 200 { Ok(Found::Etcd) } else { Err(unknown_program()) };
    }

    // The process is a member that is not open yet.
    let listed: Vec<IgnoredAny> = match peer_client::get(url, transport, "/members").await? {
        (200, body) => serde_json::from_slice(&body).map_err(unreadable)?,
        (503, _) => return Ok(Found::Loading),
        (status, body) => return Err(Failure::Silent(peer_client::unexpected(status, &body))),
    };

    // A member with a list has finished loading between the two requests.
    Ok(if listed.is_empty() { Found::Blank } else { Found::Loading })
}

/// The failure for a response that does not say which member runs there. The member counts as one that may run.
fn unknown_program() -> Failure {
    Failure::Silent(format!("it is not known what runs there; if it is an old Mechi, {}", peer::upgrade_advice()))
}

impl Reply {
    /// What the member there knows, if one has responded.
    pub fn info(&self) -> Option<&ClusterInfo> {
        match &self.found {
            Found::Member(info) => Some(info),
            _ => None,
        }
    }

    /// The name by which an operator knows the expected member.
    pub fn label(&self) -> String {
        if self.name.is_empty() { format!("{:x}", self.id) } else { self.name.clone() }
    }

    /// Whether `--assume-lost` names the expected member.
    pub fn is_assumed_lost(&self, config: &Config) -> bool {
        is_assumed_lost(config, self.id) || config.assumed_lost.contains(&self.name)
    }

    /// Whether a process listens at the URL, so that a retry may get a response.
    pub fn may_respond_soon(&self) -> bool {
        matches!(self.found, Found::Loading | Found::Failed(Failure::Silent(_)))
    }
}

/// Whether `--assume-lost` lists this member id.
pub fn is_assumed_lost(config: &Config, id: u64) -> bool {
    config.assumed_lost.iter().any(|named| u64::from_str_radix(named, 16) == Ok(id))
}

impl fmt::Display for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} at {}: ", self.label(), self.url)?;
        match &self.found {
            Found::Member(info) if info.has_leader => write!(f, "it runs, and has a leader"),
            Found::Member(_) => write!(f, "it runs"),
            Found::Loading => write!(f, "it is loading its data"),
            Found::Blank => write!(f, "it runs without data"),
            Found::Etcd => write!(f, "an etcd runs there"),
            Found::Failed(failure) => write!(f, "{failure}"),
        }
    }
}

/// The members of one cluster that run or may run, by id. At the URLs of all others, another process has answered.
#[derive(Debug, Default)]
pub struct Census<'a> {
    /// Those that have responded.
    pub running: BTreeMap<u64, &'a Reply>,
    /// Those that have not.
    pub unknown: BTreeMap<u64, &'a Reply>,
}

impl<'a> Census<'a> {
    /// Sorts the replies; `belongs` says whether the process that has responded is a member of the cluster.
    pub fn of(replies: impl IntoIterator<Item = &'a Reply>, belongs: impl Fn(&Reply) -> bool) -> Self {
        let mut census = Self::default();
        for reply in replies {
            match &reply.found {
                Found::Blank => None,
                Found::Failed(_) => census.unknown.insert(reply.id, reply),
                Found::Loading => census.running.insert(reply.id, reply),
                Found::Member(_) | Found::Etcd if !belongs(reply) => None,
                // Members may have swapped addresses, so use the id in the response rather than the expected id.
                Found::Member(info) => census.running.insert(info.member_id, reply),
                Found::Etcd => census.running.insert(reply.id, reply),
            };
        }

        // A member with several URLs runs if it responds at any of them.
        census.unknown.retain(|id, _| !census.running.contains_key(id));
        census
    }

    /// Whether a running member knows a leader.
    pub fn has_leader(&self) -> bool {
        self.running.values().any(|reply| reply.info().is_some_and(|info| info.has_leader))
    }

    /// Whether this member runs or may run.
    pub fn may_run(&self, id: u64) -> bool {
        self.running.contains_key(&id) || self.unknown.contains_key(&id)
    }
}

/// The replies in one line, for a message.
pub fn describe<'a>(replies: impl IntoIterator<Item = &'a Reply>) -> String {
    replies.into_iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

/// Returns the current `--assume-lost` flag, extended by the members of these replies.
pub fn override_flag<'a>(config: &Config, replies: impl IntoIterator<Item = &'a Reply>) -> String {
    let mut names = config.assumed_lost.clone();
    names.extend(replies.into_iter().map(Reply::label));
    // A member with several URLs replies several times.
    names.dedup();
    format!("--assume-lost={}", names.join(","))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    /// What is found at a listener that gives these responses, one for each connection, and then closes.
    async fn found(responses: &[&str]) -> Found {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Url::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let listener = (!responses.is_empty()).then_some(listener);
        let serving = async {
            for response in responses {
                let (mut stream, _) = listener.as_ref().unwrap().accept().await.unwrap();
                // Closing with unread bytes would send a TCP reset, which may overtake the response.
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    request.push(stream.read_u8().await.unwrap());
                }
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        };
        let timeouts = peer::Timeouts::brief(std::time::Duration::from_secs(60));
        tokio::join!(probe(&url, Transport { tls: None, source: None, timeouts }), serving)
            .0
            .unwrap_or_else(Found::Failed)
    }

    #[tokio::test]
    async fn a_port_that_is_closed_is_told_apart_from_one_that_may_respond_soon() {
        assert!(matches!(found(&[]).await, Found::Failed(Failure::Unreachable(_))));
        for broken in ["", "HTTP/1.1 200 OK\r\n", "HTTP/1.1 200 OK\r\n\r\nnot JSON"] {
            assert!(matches!(found(&[broken]).await, Found::Failed(Failure::Silent(_))), "{broken}");
        }
        let gateway = "HTTP/1.1 502 Bad Gateway\r\n\r\n";
        assert!(matches!(found(&[gateway, gateway]).await, Found::Failed(Failure::Silent(_))));
    }

    #[tokio::test]
    async fn the_reason_of_a_refusal_is_quoted_escaped_and_truncated() {
        let refusal = format!("HTTP/1.1 400 Bad Request\r\n\r\nwrong address\x1b{}", "x".repeat(1_000));
        let Found::Failed(Failure::Silent(why)) = found(&[&refusal, &refusal]).await else { panic!("a failure") };
        assert!(why.contains(r#"400: "wrong address\u{1b}"#) && why.len() < 400, "{why}");
    }

    #[tokio::test]
    async fn etcd_and_members_of_every_phase_are_told_apart() {
        let (missing, busy) = ("HTTP/1.1 404 No\r\n\r\n", "HTTP/1.1 503 No\r\n\r\n");
        assert!(matches!(found(&[missing, "HTTP/1.1 200 OK\r\n\r\n{}"]).await, Found::Etcd));
        assert!(matches!(found(&[busy, busy]).await, Found::Loading));
        assert!(matches!(found(&[busy, "HTTP/1.1 200 OK\r\n\r\n[]"]).await, Found::Blank));
        let member = "HTTP/1.1 200 OK\r\n\r\n{\"cluster_id\":9,\"member_id\":7}";
        assert!(matches!(found(&[member]).await, Found::Member(info) if info.cluster_id == 9));
    }

    #[tokio::test]
    async fn a_member_that_does_not_name_itself_may_run_and_the_failure_names_the_way_to_upgrade() {
        let (missing, nameless) = ("HTTP/1.1 404 No\r\n\r\n", "HTTP/1.1 200 OK\r\n\r\n{\"cluster_id\":9}");
        for responses in [&[missing, missing][..], &[nameless]] {
            let Found::Failed(Failure::Silent(why)) = found(responses).await else { panic!("a failure") };
            assert!(why.contains("install Mechi 0.4.0 on all members first"), "{why}");
        }
    }
}
