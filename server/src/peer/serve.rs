//! Sends the files of offered snapshots, and no others.

use super::shared::{Member, Shared};
use crate::limits::PEER_PART_BYTES;
use crate::storage::disk::RealFile;
use bytes::Bytes;
use futures_util::{Stream, stream};
use mechi_core::disk::{Disk, File, join};
use mechi_core::snapshot;
use mechi_proto::mechipeerpb::{FetchPart, FetchRequest};
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::spawn_blocking;
use tonic::Status;

/// Streams a file in parts, from an offset on.
///
/// - Errors: `NotFound` for a file of no offered snapshot, `ResourceExhausted` while too many are sent.
pub(super) async fn parts(
    shared: &Arc<Shared>,
    to: Arc<Member>,
    request: FetchRequest,
) -> Result<impl Stream<Item = Result<FetchPart, Status>> + Send + 'static, Status> {
    let FetchRequest { cluster_id, from, file: name, offset } = request;
    if cluster_id != shared.dialer.hello.cluster || from != to.id.0 {
        return Err(Status::failed_precondition("the request and its handshake name two callers"));
    }
    // Only names of offered files pass, so no request can contain a path.
    if !shared.config.pins.serves(&name) {
        return Err(Status::not_found(format!("{name} belongs to no snapshot on offer")));
    }
    let place = shared.fetches.clone().try_acquire_owned();
    let place = place.map_err(|_| Status::resource_exhausted("too many snapshots are being sent"))?;
    let (disk, path) = (shared.config.disk.clone(), join(&shared.config.snapshots, &name));
    let (checking, checked) = (shared.clone(), name.clone());
    let opened = spawn_blocking(move || {
        // The other member would refuse a damaged file, and be offered the same one again.
        repair_if_damaged(&checking, &checked);
        let file = disk.open(&path)?;
        let bytes = file.len()?;
        Ok::<_, std::io::Error>((file, bytes))
    });
    let opened = opened.await.map_err(|_| Status::unavailable("this member stops"))?;
    let (file, bytes) = opened.map_err(|error| Status::not_found(error.to_string()))?;
    let sending = Sending { shared: shared.clone(), to, name, file: Arc::new(file), at: offset, bytes, _place: place };
    Ok(stream::unfold(Some(sending), |sending| async {
        let mut sending = sending?;
        let part = sending.next().await;
        let more = part.is_ok() && sending.at < sending.bytes;
        Some((part, more.then_some(sending)))
    }))
}

/// Checks a file of a snapshot, and waits for its repair if it is damaged.
pub(super) fn repair_if_damaged(shared: &Shared, name: &str) {
    if snapshot::check_file(&shared.config.disk, &join(&shared.config.snapshots, name)).is_err() {
        (shared.config.repair)(name);
    }
}

struct Sending {
    shared: Arc<Shared>,
    to: Arc<Member>,
    name: String,
    file: Arc<RealFile>,
    at: u64,
    bytes: u64,
    _place: OwnedSemaphorePermit,
}

impl Sending {
    /// Returns the next part; an empty one if the other member has the whole file.
    async fn next(&mut self) -> Result<FetchPart, Status> {
        let member = &*self.to;
        *member.fetched_at.lock() = Instant::now();
        self.shared.config.pins.serves(&self.name);
        let wanted = usize::try_from(self.bytes.saturating_sub(self.at)).unwrap_or(usize::MAX).min(PEER_PART_BYTES);
        let (file, at) = (self.file.clone(), self.at);
        let read = spawn_blocking(move || {
            let mut data = vec![0; wanted];
            let read = file.read_at(&mut data, at)?;
            data.truncate(read);
            Ok::<_, std::io::Error>((crc32c::crc32c(&data), data))
        });
        let data = read.await.map_err(|_| Status::unavailable("this member stops"))?;
        let (crc, data) = data.map_err(|error| Status::data_loss(error.to_string()))?;
        if data.len() < wanted {
            return Err(Status::data_loss(format!("{} became shorter than {} bytes", self.name, self.bytes)));
        }
        self.at += data.len() as u64;
        self.shared.config.metrics.peer_sent_bytes_total.with_label_values(&[&member.label]).inc_by(data.len() as u64);
        Ok(FetchPart { data: Bytes::from(data), crc, file_bytes: self.bytes })
    }
}
