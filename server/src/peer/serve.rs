//! Sends the parts of an offered snapshot to the member that pulls them.

use super::shared::{Member, Shared};
use crate::limits::PEER_PART_BYTES;
use bytes::Bytes;
use futures_util::{Stream, stream};
use mechi_proto::mechipeerpb::{FetchPart, FetchRequest};
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::spawn_blocking;
use tonic::Status;

/// Makes a file of the snapshot, and streams it in pieces from an offset on.
///
/// # Errors
///
/// `NotFound` if the file is not part of the snapshot on offer, and `ResourceExhausted` while too many files are being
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

    let not_found = Status::not_found(format!("{name} belongs to no snapshot on offer"));
    let Some(offered) = to.offered.lock().clone() else { return Err(not_found) };
    let Ok(permit) = shared.fetches.clone().try_acquire_owned() else {
        return Err(Status::resource_exhausted("too many snapshots are being sent"));
    };

    // The permit goes with the work, which does not end if the caller gives up.
    *to.fetched_at.lock() = Instant::now();
    let made = spawn_blocking(move || (offered.part(&name), permit)).await;
    let (file, permit) = made.map_err(|_| Status::unavailable("this member stops"))?;
    let file = file.map_err(|error| {
        // The database is closed under the calls that outlast the member.
        if !*shared.stop.borrow() {
            (shared.config.on_read_error)(&error);
        }
        Status::data_loss(error.to_string())
    })?;

    let file = Bytes::from(file.ok_or(not_found)?);
    let offset = usize::try_from(offset).unwrap_or(usize::MAX).min(file.len());
    let sending = Sending { shared: shared.clone(), to, file, offset, _permit: permit };
    Ok(stream::unfold(Some(sending), |sending| async {
        let mut sending = sending?;
        let part = sending.next();
        let has_more = sending.offset < sending.file.len();
        Some((Ok(part), has_more.then_some(sending)))
    }))
}

/// A file that is being sent.
struct Sending {
    shared: Arc<Shared>,
    to: Arc<Member>,
    file: Bytes,
    /// Where the next piece begins.
    offset: usize,
    /// Counts this file towards the limit on concurrent transfers.
    _permit: OwnedSemaphorePermit,
}

impl Sending {
    /// Returns the next piece; an empty one if the other member has the whole file.
    fn next(&mut self) -> FetchPart {
        // The receiver is still fetching, so extend the offer's deadline and its pin.
        let member = &*self.to;
        *member.fetched_at.lock() = Instant::now();

        let data = self.file.slice(self.offset..self.file.len().min(self.offset + PEER_PART_BYTES));
        self.offset += data.len();
        self.shared.config.metrics.peer_sent_bytes_total.with_label_values(&[&member.label]).inc_by(data.len() as u64);
        FetchPart { crc: crc32c::crc32c(&data), data, file_bytes: self.file.len() as u64 }
    }
}
