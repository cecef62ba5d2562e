//! Pulls the files of a snapshot over a dedicated connection, and reconnects until each file is complete.
//!
//! The file arrives in parts, each with a checksum, and is written under a temporary name. After a broken connection or
//! a damaged part, the next attempt resumes after the last intact part. The pull fails only after several attempts in a
//! row without progress. Every wait ends early if a newer snapshot is offered or this member stops.

use super::fetch::{FetchError, Offer, discard, sync_error, temporary_name};
use super::hello::Lane;
use super::shared::Shared;
use crate::failpoint::failpoint;
use crate::limits::{
    PEER_DIAL_PAUSE_MAX, PEER_FETCH_ATTEMPTS_MAX, PEER_OVERHEAD_BYTES, PEER_PART_BYTES, PEER_PART_TIMEOUT_MIN,
};
use crate::storage::disk::RealFile;
use futures_util::StreamExt;
use mechi_core::disk::{Disk, File, join};
use mechi_core::types::MemberId;
use mechi_proto::mechipeerpb::peer_client::PeerClient;
use mechi_proto::mechipeerpb::{FetchPart, FetchRequest};
use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tonic::Code;
use tonic::transport::Channel;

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

/// Where a pull begins if an earlier one has left a temporary file.
#[derive(Clone, Copy)]
pub(super) enum Start {
    /// At the first byte.
    Anew,
    /// At the end of the temporary file.
    Resume,
}

/// A file that is being pulled.
struct Download<'a> {
    name: &'a str,
    file: Arc<RealFile>,
    /// The bytes that are written so far.
    offset: u64,
    /// The file's length, if it is known in advance.
    length: Option<u64>,
    bytes_max: u64,
}

impl Download<'_> {
    /// Checks a part before it is written.
    fn check(&self, part: &FetchPart) -> Result<(), FetchError> {
        let Self { name, offset, .. } = self;
        let file_bytes = part.file_bytes;

        let has_wrong_length = self.length.is_some_and(|length| length != file_bytes) || file_bytes > self.bytes_max;
        if has_wrong_length {
            let expected = self.length.unwrap_or(self.bytes_max);
            return Err(FetchError::Failed(format!("{name} has {file_bytes} bytes, not {expected}")));
        }

        let is_too_long = part.data.len() as u64 > file_bytes.saturating_sub(*offset);
        if is_too_long || crc32c::crc32c(&part.data) != part.crc {
            return Err(FetchError::Cut(format!("what came of {name} at byte {offset} is not what was sent")));
        }
        Ok(())
    }
}

impl Puller {
    pub(super) fn new(shared: Arc<Shared>, from: MemberId, offer: Offer) -> Self {
        Self { shared, from, offer, client: None, bytes: 0 }
    }

    /// Pulls a file to its temporary name. `length` is the file's exact length if that is known, and `bytes_max` is the
    /// largest length to accept.
    ///
    /// Returns whether the pull has resumed an earlier one.
    pub(super) async fn pull(
        &mut self,
        name: &str,
        length: Option<u64>,
        bytes_max: u64,
        start: Start,
    ) -> Result<bool, FetchError> {
        let kept_bytes_max = match start {
            Start::Anew => Some(0),
            Start::Resume => length,
        };
        let (file, offset) = self.open(name, kept_bytes_max).await?;
        let is_resumed = offset > 0;
        let mut download = Download { name, file, offset, length, bytes_max };

        let mut failed_attempts = 0;
        while length != Some(download.offset) {
            let offset_before = download.offset;
            let why = match self.attempt(&mut download).await {
                Ok(()) => break,
                Err(FetchError::Cut(why)) => why,
                Err(error) => return Err(error),
            };

            // An attempt that has made progress starts the count anew.
            failed_attempts = if download.offset > offset_before { 1 } else { failed_attempts + 1 };
            if failed_attempts >= PEER_FETCH_ATTEMPTS_MAX {
                return Err(FetchError::Failed(why));
            }

            tracing::info!(
                name,
                at = download.offset,
                why,
                "the fetch of a snapshot's file was interrupted and resumes"
            );
            // The next attempt makes a new connection.
            self.client = None;
            self.unless_given_up(sleep(PEER_DIAL_PAUSE_MAX)).await?;
        }
        Ok(is_resumed)
    }

    /// Opens the temporary file, and returns it with its length. An existing file is replaced with an empty one if it
    /// is longer than `bytes_max`, or if `bytes_max` is `None`.
    async fn open(&self, name: &str, bytes_max: Option<u64>) -> Result<(Arc<RealFile>, u64), FetchError> {
        let shared = self.shared.clone();
        let path = join(&shared.config.snapshots, &temporary_name(name));

        let opened = spawn_blocking(move || {
            let disk = &shared.config.disk;
            match disk.open(&path) {
                Ok(file) => {
                    let length = file.len()?;
                    if bytes_max.is_some_and(|max| length <= max) {
                        return Ok((file, length));
                    }
                    disk.unlink(&path)?;
                }
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
            Ok((disk.create(&path)?, 0))
        });

        let (file, length) = opened.await.map_err(|_| FetchError::GivenUp("this member stops"))??;
        Ok((Arc::new(file), length))
    }

    /// Asks once for the rest of the file, and writes the parts that come.
    async fn attempt(&mut self, download: &mut Download<'_>) -> Result<(), FetchError> {
        let name = download.name;
        let (mut client, patience) = self.connected().await?;

        let request = FetchRequest {
            cluster_id: self.shared.dialer.hello.cluster,
            from: self.shared.dialer.hello.own.0,
            file: name.to_owned(),
            offset: download.offset,
        };
        let call = client.fetch(self.shared.dialer.request(request, self.from, Lane::Urgent));
        let answer = self.within(patience, call).await?;
        let mut parts = answer.map_err(|status| fetch_error(&status))?.into_inner();

        loop {
            let next = self.within(self.part_timeout(), parts.message()).await?;
            let Some(next) = next.map_err(|status| fetch_error(&status))? else {
                return Err(FetchError::Cut(format!("{name} ended at byte {}", download.offset)));
            };
            download.check(&next)?;

            let file_bytes = next.file_bytes;
            let part_bytes = next.data.len() as u64;
            self.write(download, next).await?;
            failpoint!("snap_recv_mid", |why| Err(FetchError::Cut(why)));
            download.offset += part_bytes;
            self.bytes += part_bytes;

            if download.offset == file_bytes {
                return Ok(());
            }
            if part_bytes == 0 {
                return Err(FetchError::Cut(format!("nothing came of {name} at byte {}", download.offset)));
            }
        }
    }

    /// Writes a part at the download's offset. If a sync fails, the temporary file is discarded.
    async fn write(&self, download: &Download<'_>, received: FetchPart) -> Result<(), FetchError> {
        let disk = self.shared.config.disk.clone();
        let path = join(&self.shared.config.snapshots, &temporary_name(download.name));
        let on_sync_error = move |error| discard(sync_error(error), &disk, &path);

        let file = download.file.clone();
        let offset = download.offset;
        let write = move || file.write_in_steps(&received.data, offset, PEER_PART_BYTES, on_sync_error);
        spawn_blocking(write).await.map_err(|_| FetchError::GivenUp("this member stops"))??;
        Ok(())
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
            _ = wanted.wait_for(|wanted| !wanted.as_ref().is_some_and(|offer| offer.is_same_snapshot(&self.offer))) => {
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
