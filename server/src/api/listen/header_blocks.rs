//! The gauge of HTTP/2: an unfinished frame, or an unfinished header block, which may have megabytes in many frames.

use super::metered::Gauge;

// RFC 9113, 3.4, 4.1 and 6.
const PREFACE_BYTES: usize = 24;
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 1;
const PUSH_PROMISE: u8 = 5;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 4;

/// The memory that a byte of a header block takes: the library keeps it in a growing buffer, and decoded.
const WEIGHT: usize = 4;

/// Follows the frames that one client sends.
#[derive(Default)]
pub(super) struct HeaderBlocks {
    /// Bytes until the next frame.
    skip: usize,
    /// The received part of a frame's header.
    header: [u8; FRAME_HEADER_BYTES],
    filled: usize,
    /// Received bytes of the unfinished block, if there is one.
    block_bytes: Option<usize>,
    /// Whether that block goes on after the current frame.
    continues: bool,
    has_finished: bool,
}

impl HeaderBlocks {
    pub(super) fn new() -> Self {
        Self { skip: PREFACE_BYTES, ..Self::default() }
    }
}

impl Gauge for HeaderBlocks {
    fn follow(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            if self.skip == 0 {
                let taken = bytes.len().min(FRAME_HEADER_BYTES - self.filled);
                self.header[self.filled..][..taken].copy_from_slice(&bytes[..taken]);
                (self.filled, bytes) = (self.filled + taken, &bytes[taken..]);
                if self.filled < FRAME_HEADER_BYTES {
                    return;
                }
                let [high, middle, low, kind, flags, ..] = self.header;
                (self.filled, self.skip) = (0, u32::from_be_bytes([0, high, middle, low]) as usize);
                if matches!(kind, HEADERS | PUSH_PROMISE | CONTINUATION) {
                    self.block_bytes.get_or_insert(0);
                    self.continues = flags & END_HEADERS == 0;
                }
            }
            let skipped = self.skip.min(bytes.len());
            (self.skip, bytes) = (self.skip - skipped, &bytes[skipped..]);
            self.block_bytes = self.block_bytes.map(|before| before + skipped);
            if self.skip == 0 && !self.continues {
                (self.block_bytes, self.has_finished) = (None, true);
            }
        }
    }

    fn has_finished(&mut self) -> bool {
        std::mem::take(&mut self.has_finished)
    }

    fn unfinished_bytes(&self) -> Option<usize> {
        self.block_bytes.map(|bytes| bytes * WEIGHT).or((self.skip + self.filled > 0).then_some(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_is_unfinished_within_a_frame_and_between_the_frames_of_a_block() {
        let frame =
            |kind, flags, bytes: u8| [vec![0, 0, bytes, kind, flags, 0, 0, 0, 1], vec![7; bytes.into()]].concat();
        let mut gauge = HeaderBlocks::new();
        for (sent, left) in [
            (vec![0; PREFACE_BYTES], None),
            (frame(0, 0, 0), None),
            (frame(HEADERS, 0, 10), Some(10 * WEIGHT)),
            (frame(CONTINUATION, 0, 5), Some(15 * WEIGHT)),
            (frame(CONTINUATION, END_HEADERS, 0), None),
            (frame(0, 0, 3), None),
        ] {
            let (last, others) = sent.split_last().unwrap();
            others.chunks(4).for_each(|piece| gauge.follow(piece));
            assert!(gauge.unfinished_bytes().is_some() && !gauge.has_finished());
            gauge.follow(&[*last]);
            assert_eq!((gauge.unfinished_bytes(), gauge.has_finished()), (left, left.is_none()));
        }
    }
}
