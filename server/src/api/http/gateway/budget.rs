//! Bounds the memory of the gateway's responses. Unlike in gRPC, a list is whole in memory until it is sent.

use super::paths::Rpc;
use crate::limits::UNSENT_SMALL_BYTES;
use crate::unsent::{Charge, Outbox};
use mechi_proto::PREFIX_BYTES;
use std::sync::Arc;
use tonic::Status;

/// The methods that write, and whose response can be large.
const WRITES: [&str; 3] = ["Put", "DeleteRange", "Txn"];

/// Judges the response of a unary call by its first frame. Returns the charge of a large list; the gRPC service has
/// already waited for room for all other responses.
///
/// - Errors: the response exceeds `bytes_max`, or is a list without room. Only a read gets `ResourceExhausted`, which
///   clients retry.
pub(super) fn admit(rpc: &Rpc, frame: &[u8], bytes_max: usize, outbox: &Arc<Outbox>) -> Result<Option<Charge>, Status> {
    let Some([_, length @ ..]) = frame.first_chunk::<PREFIX_BYTES>() else { return Ok(None) };
    let bytes = u32::from_be_bytes(*length) as usize;
    if bytes > bytes_max {
        let limit =
            format!("response of {bytes} bytes exceeds the gateway's limit of {bytes_max} (see --memory-limit)");
        return Err(match WRITES.contains(&rpc.method.name()) {
            true => Status::unknown(format!("the request was executed, but its {limit}")),
            false => Status::resource_exhausted(format!("the {limit}: read in pages")),
        });
    }
    if bytes <= UNSENT_SMALL_BYTES || rpc.method.name() != "Range" {
        return Ok(None);
    }
    let refusal = "unread responses have used up their memory (see --memory-limit): read in pages, or try again";
    outbox.try_charge(bytes).map(Some).ok_or_else(|| Status::resource_exhausted(refusal))
}

/// A response as JSON, with its part of the budget.
#[derive(Default)]
pub(super) struct Charged {
    pub(super) text: String,
    pub(super) charge: Charge,
}

impl Charged {
    /// Formats a response or an error, and keeps the charge.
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
