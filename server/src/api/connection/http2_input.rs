//! Estimates the memory that partly received input takes on an HTTP/2 connection, for the request budget.
//!
//! The input is an unfinished frame or an unfinished header block. A frame is small, and needs only a deadline. A
//! header block may span megabytes in many frames, so its memory counts too.

use super::http2::frames::{CONTINUATION, Frames, HEADERS, PUSH_PROMISE};
use super::metered_io::Gauge;

/// The memory that one byte of a header block may take. The library keeps it in a growing buffer, and also keeps a
/// decoded copy.
const MEMORY_PER_BYTE: usize = 4;

/// Follows the frames that one client sends.
pub(super) struct HeaderBlocks {
    frames: Frames,
    /// Received bytes of the unfinished header block; 0 if there is none.
    block_bytes: usize,
    needs_new_deadline: bool,
}

impl HeaderBlocks {
    pub(super) fn new() -> Self {
        Self { frames: Frames::of_client(), block_bytes: 0, needs_new_deadline: false }
    }
}

impl Gauge for HeaderBlocks {
    fn record(&mut self, mut bytes: &[u8]) {
        while let Some(piece) = self.frames.next(&mut bytes) {
            if self.frames.is_outside_frame_and_block() {
                self.block_bytes = 0;
                self.needs_new_deadline = true;
            } else if matches!(piece.frame.kind, HEADERS | PUSH_PROMISE | CONTINUATION) {
                self.block_bytes += piece.payload.len();
            }
        }
    }

    fn take_needs_new_deadline(&mut self) -> bool {
        std::mem::take(&mut self.needs_new_deadline)
    }

    fn unfinished_bytes(&self) -> Option<usize> {
        if self.frames.is_outside_frame_and_block() { None } else { Some(self.block_bytes * MEMORY_PER_BYTE) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::connection::http2::frames::{END_HEADERS, PREFACE};

    #[test]
    fn input_is_unfinished_within_a_frame_and_between_the_frames_of_a_block() {
        let frame =
            |kind, flags, bytes: u8| [vec![0, 0, bytes, kind, flags, 0, 0, 0, 1], vec![7; bytes.into()]].concat();
        let mut gauge = HeaderBlocks::new();
        for (sent, left) in [
            (PREFACE.to_vec(), None),
            (frame(0, 0, 0), None),
            (frame(HEADERS, 0, 10), Some(10 * MEMORY_PER_BYTE)),
            (frame(CONTINUATION, 0, 5), Some(15 * MEMORY_PER_BYTE)),
            (frame(CONTINUATION, END_HEADERS, 0), None),
            (frame(0, 0, 3), None),
        ] {
            let (last, others) = sent.split_last().unwrap();
            others.chunks(4).for_each(|piece| gauge.record(piece));
            assert!(gauge.unfinished_bytes().is_some() && !gauge.take_needs_new_deadline());
            gauge.record(&[*last]);
            assert_eq!((gauge.unfinished_bytes(), gauge.take_needs_new_deadline()), (left, left.is_none()));
        }
    }
}
