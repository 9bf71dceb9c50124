//! Fuzzes the decoder `log_record` (see `regent_decoders::TARGETS`).
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| (regent_decoders::target("log_record").decode)(bytes));
