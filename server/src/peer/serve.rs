//! Sends snapshot files to the members that pull them. Only the files of offered snapshots are served.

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
/// # Errors
///
/// `NotFound` if the file is not part of an offered snapshot, and `ResourceExhausted` while too many files are being
/// sent.
pub(super) async fn parts(
    shared: &Arc<Shared>,
    to: Arc<Member>,
    request: FetchRequest,
) -> Result<impl Stream<Item = Result<FetchPart, Status>> + Send + 'static, Status> {
    let FetchRequest { cluster_id, from, file: name, offset } = request;
    if cluster_id != shared.dialer.hello.cluster || from != to.id.0 {
        return Err(Status::failed_precondition("the request and its handshake name two callers"));
    }
    // Only the exact names of offered files are accepted, so a request cannot reach other files through a path.
    if !shared.config.pins.renew_if_offered(&name) {
        return Err(Status::not_found(format!("{name} belongs to no snapshot on offer")));
    }
    let Ok(permit) = shared.fetches.clone().try_acquire_owned() else {
        return Err(Status::resource_exhausted("too many snapshots are being sent"));
    };

    let (file, file_bytes) = open(shared.clone(), name.clone()).await?;
    let sending =
        Sending { shared: shared.clone(), to, name, file: Arc::new(file), offset, file_bytes, _permit: permit };

    // The stream ends after the last part, or after an error.
    Ok(stream::unfold(Some(sending), |sending| async {
        let mut sending = sending?;
        let part = sending.next().await;
        let has_more = part.is_ok() && sending.offset < sending.file_bytes;
        Some((part, has_more.then_some(sending)))
    }))
}

/// Opens a file of a snapshot, and returns it with its length.
async fn open(shared: Arc<Shared>, name: String) -> Result<(RealFile, u64), Status> {
    let open = move || -> std::io::Result<(RealFile, u64)> {
        // Repair a damaged file first. Otherwise the receiver would reject it, and then be offered the same file again.
        repair_if_damaged(&shared, &name);

        let file = shared.config.disk.open(&join(&shared.config.snapshots, &name))?;
        let file_bytes = file.len()?;
        Ok((file, file_bytes))
    };

    let opened = spawn_blocking(open).await.map_err(|_| Status::unavailable("this member stops"))?;
    opened.map_err(|error| Status::not_found(error.to_string()))
}

/// Checks a file of a snapshot, and waits for its repair if it is damaged.
pub(super) fn repair_if_damaged(shared: &Shared, name: &str) {
    if snapshot::check_file(&shared.config.disk, &join(&shared.config.snapshots, name)).is_err() {
        (shared.config.repair)(name);
    }
}

/// A file that is being sent.
struct Sending {
    shared: Arc<Shared>,
    to: Arc<Member>,
    name: String,
    file: Arc<RealFile>,
    /// Where the next part begins.
    offset: u64,
    file_bytes: u64,
    /// Counts this file towards the limit on concurrent transfers.
    _permit: OwnedSemaphorePermit,
}

impl Sending {
    /// Returns the next part; an empty one if the other member has the whole file.
    async fn next(&mut self) -> Result<FetchPart, Status> {
        // The receiver is still fetching, so extend the offer's deadline and its pin.
        let member = &*self.to;
        *member.fetched_at.lock() = Instant::now();
        self.shared.config.pins.renew_if_offered(&self.name);

        let offset = self.offset;
        let wanted = usize::try_from(self.file_bytes.saturating_sub(offset)).unwrap_or(usize::MAX).min(PEER_PART_BYTES);
        let file = self.file.clone();
        let read = move || -> std::io::Result<(u32, Vec<u8>)> {
            let mut data = vec![0; wanted];
            let read_bytes = file.read_at(&mut data, offset)?;
            data.truncate(read_bytes);
            Ok((crc32c::crc32c(&data), data))
        };
        let read = spawn_blocking(read).await.map_err(|_| Status::unavailable("this member stops"))?;
        let (crc, data) = read.map_err(|error| Status::data_loss(error.to_string()))?;
        if data.len() < wanted {
            return Err(Status::data_loss(format!("{} became shorter than {} bytes", self.name, self.file_bytes)));
        }

        self.offset += data.len() as u64;
        self.shared.config.metrics.peer_sent_bytes_total.with_label_values(&[&member.label]).inc_by(data.len() as u64);
        Ok(FetchPart { data: Bytes::from(data), crc, file_bytes: self.file_bytes })
    }
}
