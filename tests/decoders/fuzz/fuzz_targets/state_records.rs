//! Fuzzes the decoder `state_records` (see `regent_decoders::TARGETS`).
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| (regent_decoders::target("state_records").decode)(bytes));
