//! Arbitrary files of etcd; `mechi_tests::fuzz::bbolt` checks them.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| mechi_tests::fuzz::bbolt(input));
