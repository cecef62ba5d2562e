//! Arbitrary certificates; `mechi_tests::fuzz::certificate` checks them.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| mechi_tests::fuzz::certificate(input));
