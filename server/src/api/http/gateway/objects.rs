//! Cuts a body, or the messages of a WebSocket, into JSON objects: one for each request.

use crate::unfinished::{Abandoned, CLIENTS, Unfinished};
use bytes::{Buf, Bytes, BytesMut};
use futures_util::{Stream, StreamExt, stream};
use tonic::Status;

/// Editors on Windows begin a file with it.
pub(super) const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// The objects in `pieces`, each of at most `bytes_max`. With `is_due`, the wait for an object's first byte has a deadline too.
pub(super) fn objects(
    pieces: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
    bytes_max: usize,
    is_due: bool,
) -> impl Stream<Item = Result<Bytes, Status>> + Send {
    stream::try_unfold((pieces.fuse().boxed(), Splitter::default()), move |(mut pieces, mut splitter)| async move {
        let mut unfinished = Unfinished::within(&CLIENTS);
        loop {
            if let Some(object) = splitter.next_object() {
                return Ok(Some((object, (pieces, splitter))));
            }
            let piece = match splitter.buffer.len() {
                bytes if bytes > bytes_max => return Err(too_large(bytes_max)),
                0 if !is_due => pieces.next().await,
                bytes => unfinished.wait_for(pieces.next(), bytes).await.map_err(abandoned)?,
            };
            match piece {
                Some(piece) => splitter.push(&piece?),
                // The parser says what is wrong with the rest.
                None => return Ok(splitter.into_rest().map(|rest| (rest, (pieces, Splitter::default())))),
            }
        }
    })
}

fn too_large(bytes_max: usize) -> Status {
    Status::resource_exhausted(format!("the request has more than {bytes_max} bytes of JSON (see --max-request-bytes)"))
}

/// The error of a request that is given up: 408 or 429 in HTTP.
pub(super) fn abandoned(why: Abandoned) -> Status {
    match why {
        Abandoned::Stalled => Status::cancelled(why.to_string()),
        Abandoned::Crowded => Status::resource_exhausted(why.to_string()),
    }
}

/// Finds the ends of JSON objects in a text that arrives in pieces. It looks at each byte once, however small the pieces are.
#[derive(Default)]
pub struct Splitter {
    buffer: BytesMut,
    seen: usize,
    depth: usize,
    in_string: bool,
    is_escaped: bool,
}

impl Splitter {
    /// Takes the next piece.
    pub fn push(&mut self, piece: &[u8]) {
        self.buffer.extend_from_slice(piece);
    }

    /// Takes the first object out, if it is complete. A byte that cannot begin an object counts as one, for the parser to refuse.
    pub fn next_object(&mut self) -> Option<Bytes> {
        if self.seen == 0 {
            self.buffer.advance(self.buffer.len() - self.buffer.trim_ascii_start().len());
        }
        while let Some(byte) = self.buffer.get(self.seen) {
            self.seen += 1;
            match byte {
                _ if self.is_escaped => self.is_escaped = false,
                b'\\' if self.in_string => self.is_escaped = true,
                b'"' if self.depth > 0 => self.in_string = !self.in_string,
                _ if self.in_string => {}
                b'{' => self.depth += 1,
                b'}' if self.depth > 1 => self.depth -= 1,
                b'}' => return Some(self.cut()),
                _ if self.depth > 0 || byte.is_ascii_whitespace() || BYTE_ORDER_MARK.contains(byte) => {}
                _ => return Some(self.cut()),
            }
        }
        if self.buffer.is_empty() {
            // An idle stream must not keep the memory of its largest request.
            self.buffer = BytesMut::new();
        }
        None
    }

    /// The unfinished object at the end of the text, if there is one.
    pub fn into_rest(self) -> Option<Bytes> {
        (!self.buffer.is_empty()).then(|| self.buffer.freeze())
    }

    fn cut(&mut self) -> Bytes {
        self.depth = 0;
        self.buffer.split_to(std::mem::take(&mut self.seen)).freeze()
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
}
