//! Pulls the files of a snapshot over a dedicated connection, and reconnects until each file is complete.
//!
//! The file arrives in parts, each with a checksum, and is collected in memory. After a broken connection or
//! a damaged part, the next attempt resumes after the last intact part. The pull fails only after several attempts in a
//! row without progress. Every wait ends early if a newer snapshot is offered or this member stops.

use super::hello::Lane;
use super::offered::Offer;
use super::shared::Shared;
use crate::failpoint::failpoint;
use crate::limits::{
    PEER_DIAL_PAUSE_MAX, PEER_FETCH_ATTEMPTS_MAX, PEER_OVERHEAD_BYTES, PEER_PART_BYTES, PEER_PART_TIMEOUT_MIN,
};
use futures_util::StreamExt;
use mechi_core::types::MemberId;
use mechi_proto::mechipeerpb::peer_client::PeerClient;
use mechi_proto::mechipeerpb::{FetchPart, FetchRequest};
use std::sync::Arc;
use std::time::Duration;
use thiserror::Error as ThisError;
use tokio::time::{sleep, timeout};
use tonic::Code;
use tonic::transport::Channel;

/// The reason why a snapshot was not fetched.
#[derive(Debug, ThisError)]
pub(super) enum FetchError {
    /// A newer offer came, or this member stops.
    #[error("{0}")]
    GivenUp(&'static str),
    /// The connection broke: the fetch continues on a new one.
    #[error("{0}")]
    Cut(String),
    /// The fetch failed.
    #[error("{0}")]
    Failed(String),
    /// The disk has no room for the snapshot.
    #[error("{0}")]
    Full(String),
}

/// Pulls the files of one offer.
pub(super) struct Puller {
    shared: Arc<Shared>,
    from: MemberId,
    offer: Offer,
    /// The connection, which serves one file after the other.
    client: Option<PeerClient<Channel>>,
    /// Received bytes.
    pub(super) bytes: u64,
}

/// A file that is being pulled.
struct Download<'a> {
    name: &'a str,
    /// The bytes that have come so far.
    file: Vec<u8>,
    bytes_max: u64,
}

impl Download<'_> {
    /// Checks a part, and adds it.
    fn add(&mut self, part: &FetchPart) -> Result<(), FetchError> {
        let Self { name, bytes_max, .. } = self;
        let (offset, file_bytes) = (self.file.len() as u64, part.file_bytes);
        if file_bytes > *bytes_max {
            return Err(FetchError::Failed(format!("{name} has {file_bytes} bytes, more than {bytes_max}")));
        }

        let is_too_long = part.data.len() as u64 > file_bytes.saturating_sub(offset);
        if is_too_long || crc32c::crc32c(&part.data) != part.crc {
            return Err(FetchError::Cut(format!("what came of {name} at byte {offset} is not what was sent")));
        }
        self.file.extend_from_slice(&part.data);
        Ok(())
    }
}

impl Puller {
    pub(super) fn new(shared: Arc<Shared>, from: MemberId, offer: Offer) -> Self {
        Self { shared, from, offer, client: None, bytes: 0 }
    }

    /// Pulls a file of at most `bytes_max` bytes.
    pub(super) async fn pull(&mut self, name: &str, bytes_max: u64) -> Result<Vec<u8>, FetchError> {
        let mut download = Download { name, file: Vec::new(), bytes_max };
        let mut failed_attempts = 0;
        loop {
            let offset_before = download.file.len();
            let why = match self.attempt(&mut download).await {
                Ok(()) => return Ok(download.file),
                Err(FetchError::Cut(why)) => why,
                Err(error) => return Err(error),
            };

            // An attempt that has made progress starts the count anew.
            failed_attempts = if download.file.len() > offset_before { 1 } else { failed_attempts + 1 };
            if failed_attempts >= PEER_FETCH_ATTEMPTS_MAX {
                return Err(FetchError::Failed(why));
            }

            tracing::info!(
                name,
                at = download.file.len(),
                why,
                "the fetch of a snapshot's file was interrupted and resumes"
            );
            // The next attempt makes a new connection.
            self.client = None;
            self.unless_given_up(sleep(PEER_DIAL_PAUSE_MAX)).await?;
        }
    }

    /// Asks once for the rest of the file, and adds the parts that come.
    async fn attempt(&mut self, download: &mut Download<'_>) -> Result<(), FetchError> {
        let name = download.name;
        let (mut client, patience) = self.connected().await?;

        let request = FetchRequest {
            cluster_id: self.shared.dialer.hello.cluster,
            from: self.shared.dialer.hello.own.0,
            file: name.to_owned(),
            offset: download.file.len() as u64,
        };
        let call = client.fetch(self.shared.dialer.request(request, self.from, Lane::Urgent));
        let answer = self.within(patience, call).await?;
        let mut parts = answer.map_err(|status| fetch_error(&status))?.into_inner();

        loop {
            let next = self.within(self.part_timeout(), parts.message()).await?;
            let Some(next) = next.map_err(|status| fetch_error(&status))? else {
                return Err(FetchError::Cut(format!("{name} ended at byte {}", download.file.len())));
            };
            download.add(&next)?;
            self.bytes += next.data.len() as u64;
            if download.file.len() as u64 == next.file_bytes {
                return Ok(());
            }

            failpoint!("snap_recv_mid", |why| Err(FetchError::Cut(why)));
            if next.data.is_empty() {
                return Err(FetchError::Cut(format!("nothing came of {name} at byte {}", download.file.len())));
            }
        }
    }

    /// Connects if necessary. Returns the client, and the timeout for its next response.
    async fn connected(&mut self) -> Result<(PeerClient<Channel>, Duration), FetchError> {
        if let Some(client) = &self.client {
            return Ok((client.clone(), self.part_timeout()));
        }

        let mut last_failure = String::from("the member has left the cluster since its offer");
        let shared = self.shared.clone();
        let urls = shared.member(self.from).map(|member| member.urls()).unwrap_or_default();
        let mut connections = shared.dialer.connect_each(urls);
        while let Some((url, connected)) = self.unless_given_up(connections.next()).await? {
            match connected {
                Ok(channel) => {
                    let client =
                        PeerClient::new(channel).max_decoding_message_size(PEER_PART_BYTES + PEER_OVERHEAD_BYTES);
                    let patience = self.shared.dialer.timeouts.first_response(&url).max(self.part_timeout());
                    return Ok((self.client.insert(client).clone(), patience));
                }
                Err(why) => last_failure = why,
            }
        }
        Err(FetchError::Cut(last_failure))
    }

    /// How long the next part may take.
    fn part_timeout(&self) -> Duration {
        self.shared.dialer.timeouts.silence.max(PEER_PART_TIMEOUT_MIN)
    }

    /// Like [`Puller::unless_given_up`], but also fails after `time`.
    async fn within<T>(&self, time: Duration, work: impl Future<Output = T>) -> Result<T, FetchError> {
        let done = self.unless_given_up(timeout(time, work)).await?;
        done.map_err(|_| FetchError::Cut(format!("nothing came for {time:?}")))
    }

    /// Waits for `work`; ends early if a newer snapshot is offered or this member stops.
    async fn unless_given_up<T>(&self, work: impl Future<Output = T>) -> Result<T, FetchError> {
        let mut wanted = self.shared.wanted.subscribe();
        tokio::select! {
            biased;
            () = self.shared.stopped() => Err(FetchError::GivenUp("this member stops")),
            _ = wanted.wait_for(|wanted| wanted.as_ref() != Some(&self.offer)) => {
                Err(FetchError::GivenUp("a newer snapshot was offered"))
            }
            done = work => Ok(done),
        }
    }
}

/// Classifies a status. A refusal by the sender is final, because a retry would be refused too. Any other status counts
/// as a broken connection, and is retried.
fn fetch_error(status: &tonic::Status) -> FetchError {
    let why = status.message().to_owned();
    match status.code() {
        Code::NotFound | Code::FailedPrecondition | Code::DataLoss | Code::OutOfRange => FetchError::Failed(why),
        _ => FetchError::Cut(why),
    }
}
