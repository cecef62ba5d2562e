//! Arbitrary bodies of the JSON gateway; `mechi_tests::fuzz::gateway` checks them.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| mechi_tests::fuzz::gateway(input));
