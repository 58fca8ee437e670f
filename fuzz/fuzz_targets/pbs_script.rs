//! PBS scripts, from their bytes to the job that is submitted.
#![no_main]

use batch::script::Script;
use launcher::hosts::Resolver;

const SEEDS: [&str; 4] = [
    "#!/bin/sh\n#PBS -N heat -j oe -o out.log\n#PBS -l select=2:ncpus=4:mpiprocs=2:ompthreads=2:mem=1gb+1:host=node2:ngpus=1\n\
     #PBS -l walltime=1:30:00,place=scatter:excl\nssirun ./heat\n",
    "#PBS -l nodes=2:ppn=4:gpus=1+node1:ppn=2,pmem=100mb,cput=10:00\r\n#PBS -t 1-9%2 -V -v A=1,B='x y' -d /tmp\r\ntrue\r\n",
    "#PBS -J 0-100:5 -h -r y -p -10 -q batch -S /bin/bash -A lab -m abe\n#PBS -W depend=afterok:1:2[],block=true,umask=027\n",
    "\u{feff}#PBS -a 203001021530.45 -e node1:err -l ncpus=3,mem=2g,procs=4 -W group_list=lab \\\n  -k oe # remark\n",
];

libfuzzer_sys::fuzz_target!(init: ssi_fuzz::plant(SEEDS), |input: &[u8]| {
    let view = ssi_fuzz::view();
    let script = Script::read("job.pbs", input, Resolver::new(&view, base::NodeId(1)));
    if let Err(error) = script.and_then(|script| script.finish("/".as_ref(), &[("A".into(), "a".into())], 0o22)) {
        assert!(!error.to_string().is_empty());
    }
});
