//! Reports the unfinished bodies of the peer listener, which libraries collect, and fails them when they are given up.

use super::{PEERS, REPLICATION, Unfinished};
use axum::body::Body;
use axum::extract::Request;
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use mechi_proto::PREFIX_BYTES;
use std::pin::Pin;
use std::task::{Context, Poll};

/// The method whose body is an endless stream of gRPC messages. Any other body is one input.
pub const STREAM: &str = "/Messages";

/// Bounds the body of a request; for `axum::middleware::map_request`.
pub async fn bound(request: Request) -> Request {
    let prefix = request.uri().path().ends_with(STREAM).then_some([0; PREFIX_BYTES]);
    let unfinished = Unfinished::within(if prefix.is_some() { &REPLICATION } else { &PEERS });
    request.map(|body| Body::new(Bounded { body, prefix, bytes: 0, unfinished }))
}

struct Bounded {
    body: Body,
    /// In a stream of messages, the prefix of the current one as far as it has come.
    prefix: Option<[u8; PREFIX_BYTES]>,
    /// Received bytes of the unfinished input.
    bytes: usize,
    unfinished: Unfinished,
}

impl Bounded {
    fn follow(&mut self, mut data: &[u8]) {
        let Some(prefix) = &mut self.prefix else {
            self.bytes += data.len();
            return;
        };
        while let Some((first, rest)) = data.split_first() {
            if let Some(byte) = prefix.get_mut(self.bytes) {
                (*byte, data) = (*first, rest);
                self.bytes += 1;
            }
            if self.bytes >= PREFIX_BYTES {
                let [_, length @ ..] = *prefix;
                let missing = PREFIX_BYTES + u32::from_be_bytes(length) as usize - self.bytes;
                let taken = missing.min(data.len());
                (self.bytes, data) = (self.bytes + taken, &data[taken..]);
                if taken == missing {
                    self.bytes = 0;
                    self.unfinished.finish();
                }
            }
        }
    }
}

impl HttpBody for Bounded {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let this = self.get_mut();
        let polled = Pin::new(&mut this.body).poll_frame(cx);
        match &polled {
            Poll::Ready(Some(Ok(frame))) => this.follow(frame.data_ref().map_or(&[][..], |data| data)),
            Poll::Ready(_) => this.unfinished.finish(),
            Poll::Pending if this.prefix.is_some() && this.bytes == 0 => {}
            Poll::Pending => {
                return this.unfinished.poll_abandoned(cx, this.bytes).map(|why| Some(Err(axum::Error::new(why))));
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
            let mut body = Bounded { body: Body::empty(), prefix: Some([0; PREFIX_BYTES]), bytes: 0, unfinished };
            sent.chunks(size).for_each(|piece| body.follow(piece));
            assert_eq!(body.bytes, 8, "pieces of {size}");
        }
    }
}
