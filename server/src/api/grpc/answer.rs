//! Sends a call's response (one message, an error status, or a stream of pieces) and counts it in the metrics.

use crate::api::grpc::status::{self, Status};
use crate::telemetry::metrics::grpc::{Counted, Frames, Method};
use crate::unsent::Charge;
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
use std::task::Poll;
use std::time::Instant;

/// The response side of one call. Dropping it without an answer resets the stream.
pub struct Answer {
    respond: SendResponse<Bytes>,
    /// `None` if there is no such method.
    counted: Option<Counted>,
}

/// The answers of a stream in wire form, frames and parts of frames; an error ends the stream with its status.
pub type Pieces = Pin<Box<dyn Stream<Item = Result<Bytes, End>> + Send>>;

/// Keeps `charge` for as long as `pieces` are sent.
pub fn charged(pieces: Pieces, charge: Charge) -> Pieces {
    Box::pin(pieces.inspect(move |_| charge.note_progress()))
}

/// How a stream of pieces fails.
#[derive(Debug)]
pub enum End {
    /// Between two messages: the status goes into the trailers.
    Status(Status),
    /// Within a message: only a reset tells the client that the rest will not come.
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

/// Resolves when a stream must end whatever its handler does.
pub type Ended = Pin<Box<dyn Future<Output = Status> + Send>>;

impl Answer {
    /// Wraps the HTTP/2 library's response handle.
    pub fn new(respond: SendResponse<Bytes>, counted: Option<Counted>) -> Self {
        Self { respond, counted }
    }

    /// Where the call's messages and its time are counted.
    pub fn method(&self) -> Option<&Arc<Method>> {
        self.counted.as_ref().map(Counted::method)
    }

    /// Does `work` until the client's deadline, unless the client gives up first (`None`) and needs no answer.
    ///
    /// `work` is passed pinned; otherwise each layer of futures would hold it twice.
    pub async fn unless_over<T>(
        &mut self,
        deadline: Option<Instant>,
        mut work: Pin<&mut impl Future<Output = Result<T, Status>>>,
    ) -> Option<Result<T, Status>> {
        // The timer is too coarse to catch a deadline that has already passed.
        if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return Some(Err(Status::deadline()));
        }
        let mut late = deadline.map(|deadline| Box::pin(tokio::time::sleep_until(deadline.into())));
        poll_fn(|cx| {
            if let Poll::Ready(done) = work.as_mut().poll(cx) {
                return Poll::Ready(Some(done));
            }
            if let Some(late) = &mut late
                && late.as_mut().poll(cx).is_ready()
            {
                return Poll::Ready(Some(Err(Status::deadline())));
            }
            self.respond.poll_reset(cx).map(|_| None)
        })
        .await
    }

    /// Sends one message, its prefix included, and the trailers of success.
    ///
    /// The library holds the message, and with it the `charge`, until the client's window takes it.
    pub fn message(mut self, message: Bytes, charge: Charge) {
        if let Some(counted) = &self.counted {
            counted.sent(message.len() - PREFIX_BYTES);
        }
        // An error says that the client has gone; so does the drop that follows.
        let Ok(mut stream) = self.head() else { return };
        let is_queued = charge.attach(message).all(|piece| stream.send_data(piece, false).is_ok());
        if is_queued && stream.send_trailers(status::ok_trailers()).is_ok() {
            self.end(None);
        }
    }

    /// Sends a status without a message ("trailers only").
    pub fn refuse(mut self, status: &Status) {
        if self.respond.send_response(status.response(), true).is_ok() {
            self.end(Some(status));
        }
    }

    /// Sends pieces as the client reads, then the trailers; ends early when `ended` says so.
    ///
    /// Holds at most one piece in addition to the HTTP/2 library's send buffer.
    pub async fn stream(mut self, mut pieces: Pieces, ended: Option<Ended>) {
        // The set polls it only when it has woken this task: each poll takes locks that all streams share.
        let mut ended: FuturesUnordered<Ended> = ended.into_iter().collect();
        let Ok(mut stream) = self.head() else { return };
        let mut frames = Frames::default();
        loop {
            let next = poll_fn(|cx| {
                if stream.poll_reset(cx).is_ready() {
                    return Poll::Ready(Next::Gone);
                }
                if let Poll::Ready(Some(status)) = ended.poll_next_unpin(cx) {
                    return Poll::Ready(Next::Last(Some(Err(status.into()))));
                }
                match pieces.poll_next_unpin(cx) {
                    Poll::Ready(Some(Ok(piece))) => Poll::Ready(Next::Piece(piece)),
                    Poll::Ready(last) => Poll::Ready(Next::Last(last)),
                    Poll::Pending => Poll::Pending,
                }
            });
            let status = match next.await {
                Next::Gone => return,
                Next::Piece(piece) if piece.is_empty() => continue,
                Next::Piece(piece) => {
                    if let Some(counted) = &self.counted {
                        frames.pass(&piece, counted);
                    }
                    if !has_room(&mut stream).await || stream.send_data(piece, false).is_err() {
                        return;
                    }
                    continue;
                }
                Next::Last(Some(Err(End::Reset(why)))) => {
                    tracing::debug!(why, "response aborted");
                    stream.send_reset(Reason::INTERNAL_ERROR);
                    return;
                }
                Next::Last(Some(Err(End::Status(status)))) => Some(status),
                Next::Last(_) => None,
            };
            let trailers = status.as_ref().map_or_else(status::ok_trailers, Status::trailers);
            stream.reserve_capacity(0);
            if stream.send_trailers(trailers).is_ok() {
                self.end(status.as_ref());
            }
            return;
        }
    }

    fn head(&mut self) -> Result<SendStream<Bytes>, h2::Error> {
        let mut response = Response::new(());
        *response.headers_mut() = status::head();
        self.respond.send_response(response, false)
    }

    /// Counts the end; `None` is success.
    fn end(&mut self, status: Option<&Status>) {
        if let Some(counted) = &mut self.counted {
            match status {
                Some(status) => counted.end(status.code() as i32),
                None => counted.end_ok(),
            }
        }
    }
}

/// What comes next in a stream.
enum Next {
    /// The client has given up.
    Gone,
    Piece(Bytes),
    Last(Option<Result<Bytes, End>>),
}

/// Waits until the library takes a piece; false if the client has gone.
///
/// Like hyper, it reserves one byte of send capacity and then sends the whole piece: a stream that reserves more than
/// it gets withholds capacity from other streams.
async fn has_room(stream: &mut SendStream<Bytes>) -> bool {
    stream.reserve_capacity(1);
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
