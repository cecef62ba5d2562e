//! Arbitrary tokens; `mechi_tests::fuzz::token` checks them.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| mechi_tests::fuzz::token(input));
