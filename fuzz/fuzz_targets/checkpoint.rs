//! Checkpoint images with any manifest and any numbers, under right checksums.
#![no_main]

use pm::migrate::checkpoint::fuzz;

libfuzzer_sys::fuzz_target!(init: ssi_fuzz::plant(fuzz::seeds()), |input: &[u8]| fuzz::run(input));
