//! WIKI requests: as any bytes, and as any payload in a right frame.
#![no_main]

const SEEDS: [&str; 5] = [
    "CMD=GETNODES ARG=0:ALL",
    "CMD=GETJOBS ARG=1798196730:1:2",
    "CMD=STARTJOB ARG=1 TASKLIST=node1:node2:node1:twin.a",
    "00000034\nCMD=CANCELJOB ARG=1 TYPE=WALLCLOCK",
    "00000069\nCK=17eae2a6a0abe474 TS=1798196730 AUTH=root DT=CMD=GETNODES ARG=0:ALL",
];

libfuzzer_sys::fuzz_target!(init: ssi_fuzz::plant(SEEDS), |input: &[u8]| {
    batch::wiki::fuzz::run(input, &ssi_fuzz::view());
});
