//! Fuzzes the decoder `agent_file` (see `regent_decoders::TARGETS`).
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| (regent_decoders::target("agent_file").decode)(bytes));
