//! Applies the request budget to the bodies of requests on the peer listener.
//!
//! Libraries collect these bodies, and know nothing of the budget. So each body is wrapped: the wrapper counts the
//! bytes that pass, reports them whenever it has to wait for more, and fails if the request stalls or the budget has no
//! room for it.

use super::{PEERS, REPLICATION, Unfinished};
use axum::body::Body;
use axum::extract::Request;
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use mechi_proto::PREFIX_BYTES;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

/// The end of the path of the gRPC method that carries raft messages.
pub const MESSAGES_PATH_SUFFIX: &str = "/Messages";

/// Wraps the body of a request. It is meant for `axum::middleware::map_request`.
pub async fn bound(request: Request) -> Request {
    let (framing, budget) = if request.uri().path().ends_with(MESSAGES_PATH_SUFFIX) {
        (Framing::Messages { prefix: [0; PREFIX_BYTES] }, &REPLICATION)
    } else {
        (Framing::WholeBody, &PEERS)
    };

    let unfinished = Unfinished::within(budget);
    request.map(|body| Body::new(Bounded { body, framing, input_bytes: 0, unfinished }))
}

struct Bounded {
    body: Body,
    framing: Framing,
    /// Received bytes of the unfinished input.
    input_bytes: usize,
    unfinished: Unfinished,
}

/// What counts as one input.
enum Framing {
    /// The whole body.
    WholeBody,
    /// Each gRPC message of an endless stream.
    Messages {
        /// The prefix of the current message, as far as it has arrived: one byte of flags, and then the length.
        prefix: [u8; PREFIX_BYTES],
    },
}

impl Bounded {
    /// Counts received bytes, and finishes the input at the end of each message.
    fn record(&mut self, mut data: &[u8]) {
        let Framing::Messages { prefix } = &mut self.framing else {
            self.input_bytes += data.len();
            return;
        };

        while !data.is_empty() {
            while self.input_bytes < PREFIX_BYTES {
                let Some(byte) = data.split_off_first() else { return };
                prefix[self.input_bytes] = *byte;
                self.input_bytes += 1;
            }

            let [_flags, length @ ..] = *prefix;
            let message_bytes = PREFIX_BYTES + u32::from_be_bytes(length) as usize;
            let taken = data.len().min(message_bytes - self.input_bytes);
            self.input_bytes += taken;
            data = &data[taken..];

            if self.input_bytes == message_bytes {
                self.input_bytes = 0;
                self.unfinished.finish();
            }
        }
    }

    /// Whether the body is a stream with no partly received message. Such a stream may stay idle indefinitely.
    fn is_between_messages(&self) -> bool {
        matches!(self.framing, Framing::Messages { .. }) && self.input_bytes == 0
    }
}

impl HttpBody for Bounded {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.body).poll_frame(cx);

        match &polled {
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(data) = frame.data_ref() {
                    this.record(data);
                }
            }
            Poll::Ready(Some(Err(_)) | None) => this.unfinished.finish(),
            Poll::Pending if this.is_between_messages() => {}
            Poll::Pending => {
                let why = ready!(this.unfinished.poll_abandoned(cx, this.input_bytes));
                return Poll::Ready(Some(Err(axum::Error::new(why))));
            }
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_message_of_a_stream_counts_wherever_it_is_cut() {
        let sent = [&[0, 0, 0, 0, 2, 7, 7][..], &[0; PREFIX_BYTES], &[0, 0, 0, 1, 0, 7, 7, 7]].concat();
        for size in 1..=sent.len() {
            let unfinished = Unfinished::within(&PEERS);
            let framing = Framing::Messages { prefix: [0; PREFIX_BYTES] };
            let mut body = Bounded { body: Body::empty(), framing, input_bytes: 0, unfinished };
            for piece in sent.chunks(size) {
                body.record(piece);
            }
            assert_eq!(body.input_bytes, 8, "pieces of {size}");
        }
    }
}
