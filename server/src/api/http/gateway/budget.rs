//! Bounds the memory of the responses that the JSON gateway buffers completely: those of streams and WebSockets.
//!
//! Such a response is *charged* to the pool until the HTTP client has taken it.

use super::paths::Rpc;
use crate::admission::pool::{Charge, Outbox};
use crate::limits::UNSENT_SMALL_BYTES;
use mechi_proto::PREFIX_BYTES;
use std::sync::Arc;
use tonic::Status;

/// The methods that write, and whose response can be large.
const WRITE_METHODS: [&str; 3] = ["Put", "DeleteRange", "Txn"];

/// Checks the size of a unary call's response, as announced by the gRPC prefix in `first_frame`. For a large response,
/// waits until the budget has room, and returns the charge.
///
/// # Errors
///
/// The response exceeds `bytes_max`.
pub(super) async fn admit(
    rpc: &Rpc,
    first_frame: &[u8],
    bytes_max: usize,
    outbox: &Arc<Outbox>,
) -> Result<Option<Charge>, Status> {
    let Some([_flag, length @ ..]) = first_frame.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
    let bytes = u32::from_be_bytes(*length) as usize;

    if bytes > bytes_max {
        return Err(too_large(rpc, bytes, bytes_max));
    }
    if bytes <= UNSENT_SMALL_BYTES {
        return Ok(None);
    }
    Ok(Some(outbox.charge(bytes).await))
}

/// The error of a response above the limit. Clients retry after `ResourceExhausted`, so a write must not get that code:
/// it has been executed, and would be executed again.
fn too_large(rpc: &Rpc, bytes: usize, bytes_max: usize) -> Status {
    let excess = format!("response of {bytes} bytes exceeds a WebSocket's limit of {bytes_max} (see --memory-limit)");
    if WRITE_METHODS.contains(&rpc.method.name()) {
        Status::unknown(format!("the request was executed, but its {excess}"))
    } else {
        Status::resource_exhausted(format!("the {excess}: use POST, or read in pages"))
    }
}

/// A response as JSON, with its charge.
pub(super) struct Charged {
    pub(super) text: String,
    pub(super) charge: Charge,
}

impl Charged {
    /// Turns a response or an error into the text for the client, and keeps the response's charge.
    pub(super) fn format(result: Result<Self, Status>, to_text: impl FnOnce(Result<String, Status>) -> String) -> Self {
        match result {
            Ok(Self { text, charge }) => Self { text: to_text(Ok(text)), charge },
            Err(status) => Self { text: to_text(Err(status)), charge: Charge::default() },
        }
    }
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}
