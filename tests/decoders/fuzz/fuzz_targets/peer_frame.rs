//! Fuzzes the decoder `peer_frame` (see `regent_decoders::TARGETS`).
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| (regent_decoders::target("peer_frame").decode)(bytes));
