//! Arbitrary keys; `mechi_tests::fuzz::key` checks them.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| mechi_tests::fuzz::key(input));
