//! Cuts a body, or the messages of a WebSocket, into JSON objects: one for each request.
//!
//! The body of a watch may never end, so each request must be handled as soon as its closing brace arrives. The
//! [`Splitter`] finds that brace by counting braces outside of strings. It validates nothing: text that is not JSON is
//! passed on, and the parser of requests reports the error.

use crate::admission::request_budget::{Abandoned, CLIENTS, Unfinished};
use bytes::{Buf, Bytes, BytesMut};
use futures_util::{Stream, StreamExt, stream};
use tonic::Status;

/// Editors on Windows put this mark at the start of a file. It is skipped.
pub(super) const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// How long a client may be silent before the first byte of an object. Within an object, there is always a deadline.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Idling {
    /// Indefinitely.
    Allowed,
    /// Until the deadline for incomplete input.
    Limited,
}

/// Splits `pieces` into JSON objects. The stream fails if an object exceeds `bytes_max`, or if the rest of an object
/// does not arrive in time.
pub(super) fn objects(
    pieces: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
    bytes_max: usize,
    idling: Idling,
) -> impl Stream<Item = Result<Bytes, Status>> + Send {
    stream::try_unfold((pieces.fuse().boxed(), Splitter::default()), move |(mut pieces, mut splitter)| async move {
        let mut unfinished = Unfinished::within(&CLIENTS);
        loop {
            if let Some(object) = splitter.next_object() {
                if object.len() > bytes_max {
                    return Err(too_large(bytes_max));
                }
                return Ok(Some((object, (pieces, splitter))));
            }

            let buffered_bytes = splitter.buffer.len();
            if buffered_bytes > bytes_max {
                return Err(too_large(bytes_max));
            }
            let piece = if buffered_bytes == 0 && idling == Idling::Allowed {
                pieces.next().await
            } else {
                unfinished.wait_for(pieces.next(), buffered_bytes).await.map_err(abandoned_status)?
            };

            match piece {
                Some(piece) => splitter.push(&piece?),
                // An incomplete last object is passed on, so that the parser says what is wrong with it.
                None => return Ok(splitter.into_rest().map(|rest| (rest, (pieces, Splitter::default())))),
            }
        }
    })
}

fn too_large(bytes_max: usize) -> Status {
    Status::resource_exhausted(format!("the request has more than {bytes_max} bytes of JSON (see --max-request-bytes)"))
}

/// The error of an incomplete request that the server has abandoned. In HTTP it becomes 408 or 429.
pub(super) fn abandoned_status(why: Abandoned) -> Status {
    match why {
        Abandoned::Stalled => Status::cancelled(why.to_string()),
        Abandoned::Crowded => Status::resource_exhausted(why.to_string()),
    }
}

/// Finds the ends of JSON objects in a text that arrives in pieces. It scans each byte once, however small the pieces.
#[derive(Default)]
pub struct Splitter {
    /// The text from the start of the current object on.
    buffer: BytesMut,
    /// The bytes of `buffer` that have been scanned. The fields below describe the position after them.
    scanned_bytes: usize,
    /// The number of open braces.
    depth: usize,
    is_in_string: bool,
    /// Whether the last byte was the backslash of an escape.
    is_escaped: bool,
}

impl Splitter {
    /// Appends the next piece.
    pub fn push(&mut self, piece: &[u8]) {
        self.buffer.extend_from_slice(piece);
    }

    /// Takes the first object out, if it is complete.
    ///
    /// A byte that cannot begin an object is returned as if it were a complete object, so that the parser refuses it.
    pub fn next_object(&mut self) -> Option<Bytes> {
        if self.scanned_bytes == 0 {
            let whitespace_bytes = self.buffer.len() - self.buffer.trim_ascii_start().len();
            self.buffer.advance(whitespace_bytes);
        }

        while let Some(&byte) = self.buffer.get(self.scanned_bytes) {
            self.scanned_bytes += 1;
            let ends_object = self.scan(byte);
            if ends_object {
                let object = self.buffer.split_to(self.scanned_bytes).freeze();
                self.scanned_bytes = 0;
                return Some(object);
            }
        }

        if self.buffer.is_empty() {
            // An idle stream must not keep the memory of its largest request.
            self.buffer = BytesMut::new();
        }
        None
    }

    /// The incomplete object at the end of the text, if there is one.
    pub fn into_rest(self) -> Option<Bytes> {
        if self.buffer.is_empty() { None } else { Some(self.buffer.freeze()) }
    }

    /// Advances the state by one byte. Returns whether the current object ends with it.
    fn scan(&mut self, byte: u8) -> bool {
        if self.is_in_string {
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' => self.is_escaped = true,
                b'"' => self.is_in_string = false,
                _ => {}
            }
            return false;
        }

        let is_before_object = self.depth == 0;
        if is_before_object && byte != b'{' {
            let is_skipped = byte.is_ascii_whitespace() || BYTE_ORDER_MARK.contains(&byte);
            return !is_skipped;
        }

        match byte {
            b'"' => self.is_in_string = true,
            b'{' => self.depth += 1,
            b'}' => self.depth -= 1,
            _ => {}
        }
        self.depth == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_found_wherever_the_body_is_cut() {
        let objects = [r#"{"a":{"b":"}\"{"}}"#, "\u{feff} {}", r#"{"c":"\\"}"#, "["];
        for size in 1..20 {
            let (mut splitter, mut found) = (Splitter::default(), Vec::new());
            for piece in (objects.join("\r\n") + "\n").as_bytes().chunks(size) {
                splitter.push(piece);
                found.extend(std::iter::from_fn(|| splitter.next_object()));
            }
            assert_eq!(found, objects);
            assert_eq!(splitter.into_rest(), None);
        }
    }

    #[tokio::test]
    async fn an_object_above_the_limit_is_refused_even_if_it_arrives_whole() {
        let body = Bytes::from_static(br#"{"a":1}{"a":12}"#);
        let results: Vec<_> = objects(stream::iter([Ok(body)]), 7, Idling::Allowed).collect().await;

        let codes: Vec<_> = results.iter().map(|result| result.as_ref().err().map(Status::code)).collect();
        assert_eq!(codes, [None, Some(tonic::Code::ResourceExhausted)]);
    }
}
