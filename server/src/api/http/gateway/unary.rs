//! Makes the HTTP body for the response of a unary method.
//!
//! A small response is translated whole, and has a `Content-Length`. A large one, such as a long list, may not fit into
//! memory. So it is translated piece by piece as it arrives, and the next piece is made only after the socket has taken
//! the previous one.

use super::json;
use super::transcode::Transcoder;
use crate::admission::pool::{self, Outbox};
use crate::api::grpc::limits::SHARED_TASK_BYTES_MAX;
use axum::body::Body;
use bytes::{Buf, Bytes, BytesMut};
use futures_util::TryStreamExt;
use futures_util::stream::{self, BoxStream};
use mechi_proto::PREFIX_BYTES;
use prost_reflect::MessageDescriptor;
use std::sync::Arc;
use tokio::sync::Semaphore;
use tonic::Status;

/// The bytes of a gRPC response, including its prefix, in parts that may be split at any byte.
type Parts = BoxStream<'static, Result<Bytes, Status>>;

/// The amount of JSON that is collected before a piece of a large body is sent.
const PIECE_BYTES: usize = 48 << 10;

/// Returns the body, and its length if that is known.
///
/// # Errors
///
/// The call has failed before the body could begin. A later failure aborts the body.
pub(super) async fn body(
    mut parts: Parts,
    response_type: MessageDescriptor,
    outbox: Arc<Outbox>,
) -> Result<(Body, Option<usize>), Status> {
    // The prefix has one byte of flags, and then the length.
    let mut received = BytesMut::new();
    fill(&mut received, PREFIX_BYTES, &mut parts).await?;
    received.advance(1);
    let message_bytes = received.get_u32() as usize;

    if message_bytes <= SHARED_TASK_BYTES_MAX {
        fill(&mut received, message_bytes, &mut parts).await?;
        let text = json::from_protobuf(response_type, received.freeze())?;

        let length = text.len();
        let charge = outbox.charge_admitted(length, 0);
        return Ok((Body::from(pool::guarded(text.into(), charge)), Some(length)));
    }

    let mut transcoder = Transcoder::new(response_type, message_bytes);
    transcoder.push(&received)?;

    let large_body = LargeBody { parts, transcoder, outbox, turn: Arc::new(Semaphore::new(1)) };
    let pieces = stream::try_unfold(large_body, async |mut large_body| {
        let piece = large_body.next_piece().await?;
        Ok::<_, Status>(piece.map(|piece| (piece, large_body)))
    });
    Ok((Body::from_stream(pieces), None))
}

/// Reads until `buffer` has at least `bytes`.
async fn fill(buffer: &mut BytesMut, bytes: usize, parts: &mut Parts) -> Result<(), Status> {
    while buffer.len() < bytes {
        buffer.extend_from_slice(&next_part(parts).await?);
    }
    Ok(())
}

/// Waits for the next part. It is an error if the response ends instead.
async fn next_part(parts: &mut Parts) -> Result<Bytes, Status> {
    parts.try_next().await?.ok_or_else(|| Status::internal("the response has ended early"))
}

/// The body of a large response.
struct LargeBody {
    parts: Parts,
    transcoder: Transcoder,
    outbox: Arc<Outbox>,
    /// Has one permit, which each piece holds until the socket has taken it. The HTTP library would otherwise gather a
    /// megabyte of pieces.
    turn: Arc<Semaphore>,
}

impl LargeBody {
    async fn next_piece(&mut self) -> Result<Option<Bytes>, Status> {
        if self.transcoder.is_done() && self.transcoder.text_bytes() == 0 {
            return Ok(None);
        }

        let turn = self.turn.clone().acquire_owned().await.expect("the semaphore is never closed");
        while !self.transcoder.is_done() && self.transcoder.text_bytes() < PIECE_BYTES {
            let part = next_part(&mut self.parts).await?;
            self.transcoder.push(&part)?;
        }

        let text = self.transcoder.take_text();
        let charge = self.outbox.charge_admitted(text.len(), 0);
        Ok(Some(pool::guarded(text.into(), (charge, turn))))
    }
}
