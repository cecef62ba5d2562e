//! The translator without a connection; `tests/tests/it/framing` compares a member with etcd.

use super::*;
use proptest::prelude::*;

/// A POST to `/` of gRPC's content type.
const CALL: &[u8] = b"\x83\x84\x0f\x10\x10application/grpc";

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    put_frame(&mut frame, kind, flags, stream, payload);
    frame
}

/// What `h2` gets after the preface, if the frames arrive in pieces of `cut` bytes.
fn translated(frames: &[u8], cut: usize) -> (Translator, Vec<u8>) {
    let (mut translator, mut out) = (Translator::new(Remote::default()), Vec::new());
    [PREFACE, frames].concat().chunks(cut).for_each(|piece| translator.receive(piece, &mut out));
    (translator, out.split_off(PREFACE.len()))
}

fn any_frame() -> impl Strategy<Value = Vec<u8>> {
    let payload = prop_oneof![Just(CALL.to_vec()), prop::collection::vec(any::<u8>(), 0..20)];
    (0..11_u8, prop_oneof![Just(END_HEADERS), any::<u8>()], 0..8_u32, payload)
        .prop_map(|(kind, flags, stream, payload)| frame(kind, flags, stream, &payload))
}

proptest! {
    #[test]
    fn the_translation_is_the_same_however_the_bytes_are_cut(
        frames in prop::collection::vec(any_frame(), 0..8),
        cut in 1..30_usize,
    ) {
        let [(one, out), (other, other_out)] = [cut, usize::MAX].map(|cut| translated(&frames.concat(), cut));
        prop_assert_eq!((out, one.fault, one.resets), (other_out, other.fault, other.resets));
    }
}

#[test]
fn data_after_a_reset_is_dropped_and_its_window_is_returned_between_two_frames() {
    let (mut translator, mut out) = translated(&frame(HEADERS, END_HEADERS, 1, CALL), 100);
    let reset = frame(RST_STREAM, 0, 1, &[0; 4]);
    translator.observe_sent(&reset);
    out.clear();
    translator.receive(&frame(DATA, 0, 1, &[7; PAYLOAD_BYTES_MAX]), &mut out);
    assert!(out.is_empty());
    translator.observe_sent(&reset[..10]);
    assert_eq!(translator.take_frames(), None);
    translator.observe_sent(&reset[10..]);
    assert_eq!(translator.take_frames(), Some(frame(WINDOW_UPDATE, 0, 0, &[0, 0, 0x40, 0])));
}

#[test]
fn reading_stays_paused_while_the_resets_of_malformed_requests_are_unsent() {
    let requests = (0..TURN_FRAMES_MAX as u32).flat_map(|n| frame(HEADERS, END_HEADERS, 2 * n + 1, b"\x83"));
    let (mut translator, out) = translated(&requests.collect::<Vec<_>>(), 100);
    assert!(out.is_empty() && !translator.resume() && translator.is_paused());
    assert_eq!(translator.take_frames().map(|frames| frames.len()), Some(13 * TURN_FRAMES_MAX));
    assert!(translator.resume() && !translator.is_paused());
}

#[test]
fn references_to_a_large_table_entry_are_not_multiplied() {
    for (begin, is_served) in [(CALL, true), (&CALL[..2], false)] {
        let mut block = [begin, b"\x40\x01x"].concat();
        hpack::put_string(&mut block, &[b'v'; 4_000]);
        block.extend([0x80 | 62; 1_000]);
        let (translator, out) = translated(&frame(HEADERS, END_HEADERS, 1, &block), 100);
        assert!(out.len() < 100 && translator.resets.is_empty() == is_served, "{} bytes", out.len());
    }
}
