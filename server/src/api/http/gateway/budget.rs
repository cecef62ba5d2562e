//! Bounds the memory of the gateway's answers. Unlike in gRPC, an answer is whole in memory until its client has read it.

use crate::api::grpc::limits::SHARED_TASK_BYTES_MAX;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

/// The bytes of protobuf that all answers together may hold; cheap to clone.
#[derive(Clone)]
pub(super) struct Budget {
    free: Arc<Semaphore>,
    bytes: usize,
}

/// The part of the budget that one answer holds, until this is dropped.
#[derive(Default)]
pub(super) struct Charge {
    bytes: usize,
    permits: Vec<OwnedSemaphorePermit>,
}

impl Budget {
    pub(super) fn new(bytes: u64) -> Self {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX).min(Semaphore::MAX_PERMITS);
        Self { free: Arc::new(Semaphore::new(bytes)), bytes }
    }

    /// Adds received bytes to an answer's charge. Small answers are free, so that large ones never keep them out.
    pub(super) fn charge(&self, charge: &Mutex<Charge>, bytes: usize) -> Result<(), Status> {
        let mut charge = charge.lock();
        charge.bytes += bytes;
        if charge.bytes <= SHARED_TASK_BYTES_MAX {
            return Ok(());
        }
        let Ok(permit) = self.free.clone().try_acquire_many_owned(u32::try_from(bytes).unwrap_or(u32::MAX)) else {
            let limit = self.bytes;
            return Err(Status::resource_exhausted(format!(
                "the gateway's unread responses would exceed {limit} bytes (see --memory-limit): read in pages, or try again"
            )));
        };
        charge.permits.push(permit);
        Ok(())
    }
}

/// An answer as JSON, with its part of the budget.
#[derive(Default)]
pub(super) struct Charged {
    pub(super) text: String,
    pub(super) _charge: Charge,
}

impl Charged {
    /// Formats an answer or an error, and keeps the charge.
    pub(super) fn format(answer: Result<Self, Status>, how: impl FnOnce(Result<String, Status>) -> String) -> Self {
        match answer {
            Ok(answer) => Self { text: how(Ok(answer.text)), ..answer },
            Err(status) => Self { text: how(Err(status)), ..Self::default() },
        }
    }
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}
