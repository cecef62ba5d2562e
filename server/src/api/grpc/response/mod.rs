//! Sends the response of a call, and counts it in the metrics.
//!
//! A response is one message, an error status, or a stream of *pieces*. A piece is any run of the response's bytes in
//! wire form: several messages, or a part of one. The next piece is made only when the HTTP/2 library has taken the
//! previous piece, so a client that does not read holds a bounded amount of memory.
//!
//! A stream that fails between two messages ends with a status. A stream that fails within a message is reset, since
//! the client might otherwise take it for a short response.

use crate::admission::pool::{Charge, OpenCall};
use crate::api::grpc::status::{self, Status};
use crate::limits::WINDOWED_PIECE_BYTES;
use crate::telemetry::metrics::grpc::{Counted, Frames, Method};
use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{Stream, StreamExt};
use h2::server::SendResponse;
use h2::{Reason, SendStream};
use http::Response;
use mechi_core::outcome::Error;
use mechi_proto::PREFIX_BYTES;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll};
use std::time::Instant;

/// The response side of one call. Dropping it without a response resets the stream.
pub struct Responder {
    respond: SendResponse<Bytes>,
    /// Records the call in the metrics; `None` if the call's path names no method.
    counted: Option<Counted>,
    _open_call: Option<OpenCall>,
}

/// The response of a read, before it is encoded.
pub struct Prepared<T> {
    /// The response.
    pub response: T,
    /// The memory reserved for the response in the pool; `None` if there was no room.
    pub charge: Option<Charge>,
}

/// Why a call gets no response message.
#[derive(Debug)]
pub enum Failure {
    /// The client gets this status.
    Status(Status),
    /// The client has reset the stream or closed the connection, and gets nothing.
    Canceled,
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::Status(status)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Status(error.into())
    }
}

/// A response in wire form, piece by piece. An error ends it.
pub type Pieces = Pin<Box<dyn Stream<Item = Result<Bytes, End>> + Send>>;

/// How a stream of pieces fails.
#[derive(Debug)]
pub enum End {
    /// Between two messages: the status goes into the trailers.
    Status(Status),
    /// Within a message: only a reset tells the client that the rest will not come. The reason goes into the log.
    Reset(String),
}

impl From<Status> for End {
    fn from(status: Status) -> Self {
        Self::Status(status)
    }
}

impl From<Error> for End {
    fn from(error: Error) -> Self {
        Self::Status(error.into())
    }
}

/// A streamed response.
pub struct Outflow {
    /// Its bytes.
    pub pieces: Pieces,
    /// Set if the pieces are cut to the client's flow-control window. A piece is then made only while the window has
    /// room.
    pub window: Option<Window>,
}

impl From<Pieces> for Outflow {
    fn from(pieces: Pieces) -> Self {
        Self { pieces, window: None }
    }
}

/// Tells the producer of pieces how many bytes the stream can send at once. Clones share the number.
#[derive(Clone, Default)]
pub struct Window {
    bytes: Arc<AtomicUsize>,
    is_finished: Arc<AtomicBool>,
}

impl Window {
    /// The room for the piece that is being made; at least 1.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// Says that the last piece is made. The trailers then do not wait for room, which they do not need.
    pub fn finish(&self) {
        self.is_finished.store(true, Relaxed);
    }
}

/// Resolves to a status when a stream must end, whatever its handler does.
pub type Interruption = Pin<Box<dyn Future<Output = Status> + Send>>;

/// Holds the memory reservation `charge` until all `pieces` are sent. Each piece counts as progress, so that the
/// connection is not considered stalled.
pub fn charged(pieces: Pieces, charge: Charge) -> Pieces {
    Box::pin(pieces.inspect(move |_| charge.note_progress()))
}

impl Responder {
    /// Wraps the HTTP/2 library's response handle.
    pub fn new(respond: SendResponse<Bytes>, counted: Option<Counted>) -> Self {
        Self { respond, counted, _open_call: None }
    }

    /// Keeps the call counted as open until its response ends.
    #[must_use]
    pub fn holding(self, open_call: OpenCall) -> Self {
        Self { _open_call: Some(open_call), ..self }
    }

    /// The metrics of the call's method.
    pub fn method(&self) -> Option<&Arc<Method>> {
        self.counted.as_ref().map(Counted::method)
    }

    /// Waits for `work`, but only until the deadline passes or the client cancels the call.
    ///
    /// `work` is passed pinned, because a future that is passed by value is stored twice in the enclosing future.
    pub async fn wait_for<T>(
        &mut self,
        deadline: Option<Instant>,
        mut work: Pin<&mut impl Future<Output = Result<T, Status>>>,
    ) -> Result<T, Failure> {
        // The timer is too coarse to catch a deadline that has already passed.
        if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return Err(Failure::Status(Status::deadline()));
        }

        let mut timer = deadline.map(|deadline| Box::pin(tokio::time::sleep_until(deadline.into())));
        poll_fn(|cx| {
            if let Poll::Ready(result) = work.as_mut().poll(cx) {
                return Poll::Ready(result.map_err(Failure::Status));
            }
            if let Some(timer) = &mut timer
                && timer.as_mut().poll(cx).is_ready()
            {
                return Poll::Ready(Err(Failure::Status(Status::deadline())));
            }
            self.respond.poll_reset(cx).map(|_| Err(Failure::Canceled))
        })
        .await
    }

    /// Sends one message, which includes its gRPC prefix, and the trailers of success.
    ///
    /// The HTTP/2 library holds the message, and with it the `charge`, until the client's flow-control window lets the
    /// message be sent.
    pub fn send_message(mut self, message: Bytes, charge: Charge) {
        if let Some(counted) = &self.counted {
            counted.sent(message.len() - PREFIX_BYTES);
        }

        // An error means that the client has gone. Dropping `self` then counts the call as canceled.
        let Ok(mut stream) = self.send_headers() else { return };
        let end_of_stream = false;
        for piece in charge.attach(message) {
            if stream.send_data(piece, end_of_stream).is_err() {
                return;
            }
        }
        if stream.send_trailers(status::ok_trailers()).is_ok() {
            self.count_end(None);
        }
    }

    /// Sends a status without a message, which gRPC calls "trailers only".
    pub fn refuse(mut self, status: &Status) {
        let end_of_stream = true;
        if self.respond.send_response(status.response(), end_of_stream).is_ok() {
            self.count_end(Some(status));
        }
    }

    /// Ends a call that has failed.
    pub fn fail(self, failure: Failure) {
        match failure {
            Failure::Status(status) => self.refuse(&status),
            Failure::Canceled => {}
        }
    }

    /// Sends pieces as the client reads, and then the trailers. Ends early if `interruption` resolves.
    ///
    /// Holds at most one piece in addition to the HTTP/2 library's send buffer.
    pub async fn send_stream(mut self, Outflow { mut pieces, window }: Outflow, interruption: Option<Interruption>) {
        // Each poll of the interruption takes locks that all streams share. A `FuturesUnordered` polls it only after
        // it has woken this task.
        let mut interruption: FuturesUnordered<Interruption> = interruption.into_iter().collect();
        let Ok(mut stream) = self.send_headers() else { return };
        let mut frames = Frames::default();

        let error = loop {
            if let Some(window) = window.as_ref().filter(|window| !window.is_finished.load(Relaxed)) {
                if !wait_for_capacity(&mut stream, WINDOWED_PIECE_BYTES).await {
                    return;
                }
                window.bytes.store(stream.capacity().max(1), Relaxed);
            }

            let piece = match poll_fn(|cx| poll_next(cx, &mut stream, &mut interruption, &mut pieces)).await {
                Next::Piece(piece) if piece.is_empty() => continue,
                Next::Piece(piece) => piece,
                Next::Finished => break None,
                Next::Failed(End::Status(status)) => break Some(status),
                Next::Failed(End::Reset(why)) => {
                    tracing::debug!(why, "response aborted");
                    stream.send_reset(Reason::INTERNAL_ERROR);
                    return;
                }
                Next::ClientGone => return,
            };
            if let Some(counted) = &self.counted {
                frames.pass(&piece, counted);
            }

            // With a window, the piece's capacity was reserved above. Reserving one byte now would shrink that
            // reservation, and give the rest to other streams.
            let has_capacity = window.is_some() || wait_for_capacity(&mut stream, 1).await;
            let end_of_stream = false;
            if !has_capacity || stream.send_data(piece, end_of_stream).is_err() {
                return;
            }
        };

        let trailers = error.as_ref().map_or_else(status::ok_trailers, Status::trailers);
        stream.reserve_capacity(0);
        if stream.send_trailers(trailers).is_ok() {
            self.count_end(error.as_ref());
        }
    }

    fn send_headers(&mut self) -> Result<SendStream<Bytes>, h2::Error> {
        let mut response = Response::new(());
        *response.headers_mut() = status::response_headers();
        let end_of_stream = false;
        self.respond.send_response(response, end_of_stream)
    }

    /// Counts the end of the call in the metrics.
    fn count_end(&mut self, error: Option<&Status>) {
        let Some(counted) = &mut self.counted else { return };
        match error {
            Some(status) => counted.end(status.code() as i32),
            None => counted.end_ok(),
        }
    }
}

/// What comes next in a streamed response.
enum Next {
    Piece(Bytes),
    Finished,
    Failed(End),
    ClientGone,
}

/// Polls for the next piece. A reset by the client and an interruption take precedence over it.
fn poll_next(
    cx: &mut Context<'_>,
    stream: &mut SendStream<Bytes>,
    interruption: &mut FuturesUnordered<Interruption>,
    pieces: &mut Pieces,
) -> Poll<Next> {
    if stream.poll_reset(cx).is_ready() {
        return Poll::Ready(Next::ClientGone);
    }
    if let Poll::Ready(Some(status)) = interruption.poll_next_unpin(cx) {
        return Poll::Ready(Next::Failed(End::Status(status)));
    }

    pieces.poll_next_unpin(cx).map(|item| match item {
        Some(Ok(piece)) => Next::Piece(piece),
        Some(Err(end)) => Next::Failed(end),
        None => Next::Finished,
    })
}

/// Reserves up to `bytes` of send capacity, and waits for any of it. Returns false if the client has gone.
///
/// Like hyper, most streams reserve one byte and then send the whole piece: a stream that reserves more than it sends
/// withholds capacity from other streams.
async fn wait_for_capacity(stream: &mut SendStream<Bytes>, bytes: usize) -> bool {
    stream.reserve_capacity(bytes);
    poll_fn(|cx| {
        if stream.poll_reset(cx).is_ready() {
            return Poll::Ready(false);
        }
        while stream.capacity() == 0 {
            match stream.poll_capacity(cx) {
                Poll::Ready(Some(Ok(_))) => {}
                Poll::Ready(_) => return Poll::Ready(false),
                Poll::Pending => return Poll::Pending,
            }
        }
        Poll::Ready(true)
    })
    .await
}

#[cfg(test)]
mod tests;
