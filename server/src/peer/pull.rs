//! Pulls one file over its own connection, and reconnects until the file is complete.

use super::fetch::{FetchError, Offer, discard, part, sync_error};
use super::hello::Lane;
use super::shared::Shared;
use crate::failpoint::failpoint;
use crate::limits::{
    PEER_DIAL_PAUSE_MAX, PEER_FETCH_ATTEMPTS_MAX, PEER_OVERHEAD_BYTES, PEER_PART_BYTES, PEER_PART_TIMEOUT,
};
use crate::storage::disk::RealFile;
use futures_util::StreamExt;
use mechi_core::disk::{Disk, File, join};
use mechi_core::types::MemberId;
use mechi_proto::mechipeerpb::FetchRequest;
use mechi_proto::mechipeerpb::peer_client::PeerClient;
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
    client: Option<PeerClient<Channel>>,
    /// Received bytes.
    pub(super) bytes: u64,
}

impl Puller {
    pub(super) fn new(shared: Arc<Shared>, from: MemberId, offer: Offer) -> Self {
        Self { shared, from, offer, client: None, bytes: 0 }
    }

    /// Pulls a file to its temporary name; with `goes_on` it continues an existing part. Returns whether there was one.
    ///
    /// - Shape: `length` if it is known; `bytes_max` always.
    pub(super) async fn pull(
        &mut self,
        name: &str,
        length: Option<u64>,
        bytes_max: u64,
        goes_on: bool,
    ) -> Result<bool, FetchError> {
        let (file, mut at) = self.open(name, if goes_on { length } else { Some(0) }).await?;
        let continued = at > 0;
        let mut attempts = 0;
        while length != Some(at) {
            let before = at;
            let Err(error) = self.attempt(name, &file, &mut at, length, bytes_max).await else { break };
            let FetchError::Cut(why) = error else { return Err(error) };
            attempts = if at > before { 1 } else { attempts + 1 };
            if attempts >= PEER_FETCH_ATTEMPTS_MAX {
                return Err(FetchError::Failed(why));
            }
            tracing::info!(name, at, why, "the fetch of a snapshot's file was interrupted and resumes");
            // The next attempt makes a new connection.
            self.client = None;
            self.unless_given_up(sleep(PEER_DIAL_PAUSE_MAX)).await?;
        }
        Ok(continued)
    }

    /// Opens the temporary file; replaces one that is too long.
    async fn open(&self, name: &str, bytes_max: Option<u64>) -> Result<(Arc<RealFile>, u64), FetchError> {
        let (shared, name) = (self.shared.clone(), part(name));
        let opened = spawn_blocking(move || {
            let (disk, path) = (&shared.config.disk, join(&shared.config.snapshots, &name));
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

    async fn attempt(
        &mut self,
        name: &str,
        file: &Arc<RealFile>,
        at: &mut u64,
        length: Option<u64>,
        bytes_max: u64,
    ) -> Result<(), FetchError> {
        let (mut client, patience) = self.connected().await?;
        let silence = self.silence();
        let request = FetchRequest {
            cluster_id: self.shared.dialer.hello.cluster,
            from: self.shared.dialer.hello.own.0,
            file: name.to_owned(),
            offset: *at,
        };
        let call = client.fetch(self.shared.dialer.request(request, self.from, Lane::Urgent));
        let answer = self.within(patience, call).await?;
        let mut parts = answer.map_err(|status| fetch_error(&status))?.into_inner();
        loop {
            let next = self.within(silence, parts.message()).await?;
            let Some(next) = next.map_err(|status| fetch_error(&status))? else {
                return Err(FetchError::Cut(format!("{name} ended at byte {at}")));
            };
            let whole = next.file_bytes;
            if length.is_some_and(|length| length != whole) || whole > bytes_max {
                return Err(FetchError::Failed(format!(
                    "{name} has {whole} bytes, not {}",
                    length.unwrap_or(bytes_max)
                )));
            }
            if crc32c::crc32c(&next.data) != next.crc || next.data.len() as u64 > whole.saturating_sub(*at) {
                return Err(FetchError::Cut(format!("what came of {name} at byte {at} is not what was sent")));
            }
            let (bytes, writing, offset) = (next.data.len() as u64, file.clone(), *at);
            let (disk, path) = (self.shared.config.disk.clone(), join(&self.shared.config.snapshots, &part(name)));
            let unsynced = move |error| discard(sync_error(error), &disk, &path);
            let written =
                spawn_blocking(move || writing.write_in_steps(&next.data, offset, PEER_PART_BYTES, unsynced)).await;
            written.map_err(|_| FetchError::GivenUp("this member stops"))??;
            failpoint!("snap_recv_mid", |why| Err(FetchError::Cut(why)));
            *at += bytes;
            self.bytes += bytes;
            if *at == whole {
                return Ok(());
            }
            if bytes == 0 {
                return Err(FetchError::Cut(format!("nothing came of {name} at byte {at}")));
            }
        }
    }

    /// Returns the connection or a new one, and how long its next response may take.
    async fn connected(&mut self) -> Result<(PeerClient<Channel>, Duration), FetchError> {
        if let Some(client) = &self.client {
            return Ok((client.clone(), self.silence()));
        }
        let mut last = String::from("the member has left the cluster since its offer");
        let shared = self.shared.clone();
        let urls = shared.member(self.from).map(|member| member.urls()).unwrap_or_default();
        let mut connections = shared.dialer.connect_each(urls);
        while let Some((url, connected)) = self.unless_given_up(connections.next()).await? {
            match connected {
                Ok(channel) => {
                    let client =
                        PeerClient::new(channel).max_decoding_message_size(PEER_PART_BYTES + PEER_OVERHEAD_BYTES);
                    let patience = self.shared.dialer.timeouts.first_response(&url).max(self.silence());
                    return Ok((self.client.insert(client).clone(), patience));
                }
                Err(why) => last = why,
            }
        }
        Err(FetchError::Cut(last))
    }

    /// How long the next part may take.
    fn silence(&self) -> Duration {
        self.shared.dialer.timeouts.silence.max(PEER_PART_TIMEOUT)
    }

    /// Like [`Puller::unless_given_up`], at most for `time`.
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

fn fetch_error(status: &tonic::Status) -> FetchError {
    let why = status.message().to_owned();
    match status.code() {
        Code::NotFound | Code::FailedPrecondition | Code::DataLoss | Code::OutOfRange => FetchError::Failed(why),
        _ => FetchError::Cut(why),
    }
}
