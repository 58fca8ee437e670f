//! What two ranks send to their PMI-1 server. A NUL passes the turn to the other rank.
#![no_main]

const SEEDS: [&str; 3] = [
    "cmd=init pmi_version=1 pmi_subversion=1\ncmd=get_maxes\ncmd=get_appnum\ncmd=get_my_kvsname\ncmd=get_universe_size\n\
     cmd=put kvsname=kvs_7 key=bc-0 value=a b\ncmd=barrier_in\n\0cmd=init pmi_version=1 pmi_subversion=1\ncmd=barrier_in\n\0\
     cmd=get kvsname=kvs_7 key=bc-0\ncmd=finalize\n",
    "cmd=publish_name service=s port=p\ncmd=lookup_name service=s\ncmd=unpublish_name service=s\n\0cmd=abort exitcode=3\n",
    "mcmd=spawn\nnprocs=2\nexecname=worker\ntotspawns=1\nspawnssofar=1\narg1=x\nargcnt=1\npreput_num=1\n\
     preput_key_0=k\npreput_val_0=v\ninfo_num=1\ninfo_key_0=wdir\ninfo_val_0=/tmp\nendcmd\n",
];

libfuzzer_sys::fuzz_target!(init: ssi_fuzz::plant(SEEDS), |input: &[u8]| launcher::pmi::fuzz::run(input));
