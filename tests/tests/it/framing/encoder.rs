//! An HPACK encoder that draws how it represents each field.

use mechi_harness::rng::Rng;
use mechi_server::api::connection::http2::hpack::STATIC;
use mechi_server::api::connection::http2::huffman::WORD_BITS;
use std::collections::VecDeque;

pub(super) type Field = (Vec<u8>, Vec<u8>);

pub(super) struct Encoder {
    table: VecDeque<Field>,
    bytes_max: usize,
    /// The Huffman code's word for each byte.
    words: [u32; 257],
}

impl Encoder {
    pub(super) fn new() -> Self {
        let mut symbols: Vec<usize> = (0..257).collect();
        symbols.sort_by_key(|symbol| WORD_BITS[*symbol]);
        let mut words = [0; 257];
        for pair in symbols.windows(2) {
            words[pair[1]] = (words[pair[0]] + 1) << (WORD_BITS[pair[1]] - WORD_BITS[pair[0]]);
        }
        Self { table: VecDeque::new(), bytes_max: 4_096, words }
    }

    pub(super) fn block(&mut self, rng: &mut Rng, fields: &[Field]) -> Vec<u8> {
        let mut block = Vec::new();
        if rng.chance(10) {
            self.bytes_max = *rng.pick(&[0, 100, 1_000, 4_096]);
            integer(&mut block, rng, 0x20, 5, self.bytes_max);
            self.evict();
        }
        for (name, value) in fields {
            let fixed = STATIC.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
            let known: Vec<_> = fixed.chain(self.table.iter().map(|(name, value)| (&name[..], &value[..]))).collect();
            if let Some(at) = known.iter().position(|field| *field == (name, value)).filter(|_| rng.chance(80)) {
                integer(&mut block, rng, 0x80, 7, at + 1);
                continue;
            }
            let named = known.iter().rposition(|field| field.0 == name).filter(|_| rng.chance(80));
            let (flags, bits) = *rng.pick(&[(0x40, 6), (0x40, 6), (0, 4), (0x10, 4)]);
            integer(&mut block, rng, flags, bits, named.map_or(0, |at| at + 1));
            for text in [name, value].into_iter().skip(named.is_some().into()) {
                let (flag, bytes) = if rng.chance(50) { (0x80, self.huffman(text)) } else { (0, text.clone()) };
                integer(&mut block, rng, flag, 7, bytes.len());
                block.extend(bytes);
            }
            if flags == 0x40 {
                self.table.push_front((name.clone(), value.clone()));
                self.evict();
            }
        }
        block
    }

    fn evict(&mut self) {
        while self.table.iter().map(|(name, value)| name.len() + value.len() + 32).sum::<usize>() > self.bytes_max {
            self.table.pop_back();
        }
    }

    fn huffman(&self, text: &[u8]) -> Vec<u8> {
        let word = |byte: usize| (0..WORD_BITS[byte]).rev().map(move |bit| (self.words[byte] >> bit) as u8 & 1);
        let bits: Vec<u8> = text.iter().flat_map(|byte| word((*byte).into())).collect();
        bits.chunks(8).map(|bits| (0..8).fold(0, |byte, n| byte << 1 | bits.get(n).unwrap_or(&1))).collect()
    }
}

/// Appends a number, at times in more bytes than it needs.
fn integer(block: &mut Vec<u8>, rng: &mut Rng, flags: u8, bits: u32, number: usize) {
    let full = (1 << bits) - 1;
    block.push(flags | number.min(full) as u8);
    let Some(mut rest) = number.checked_sub(full) else { return };
    for _ in 1..if rng.chance(5) { 7 } else { rest.max(1).ilog2() / 7 + 1 } {
        block.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    block.push(rest as u8);
}
