//! Jobs with `ssirun --checkpoint`: what their private network costs, and the times of a save and of a resume.

use super::TCP;
use crate::Error;
use crate::areas::cluster::cluster;
use crate::areas::print;
use ssi_benches::{BlockMeasurements, PerformanceGoal, Unit, alternate};
use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::Instant;

/// A Lennard-Jones liquid of 4 n^3 atoms.
const LIQUID: &str = "units lj\nlattice fcc 0.8442\nregion cube block 0 $n 0 $n 0 $n\ncreate_box 1 cube\n\
                      create_atoms 1 box\nmass 1 1\nvelocity all create 1.44 65 loop geom\npair_style lj/cut 2.5\n\
                      pair_coeff 1 1 1 1\nneigh_modify every 20 delay 0 check no\nfix 1 all nve\nrun $s";

/// The time of LAMMPS's main loop, with one rank on each of two nodes and cores. The small size is bound by latency.
pub fn lammps() -> Result<(), Error> {
    let cluster = cluster(2, &TCP)?;
    cluster.ok(1, &format!("echo '{LIQUID}' > /ssi/liquid"));
    for (cells, steps) in [(20u32, 100), (8, 1_500)] {
        let run = |flag: &str| {
            let command = format!(
                "cd /ssi; rm -rf saved; OMPI_MCA_pml=ob1 OMPI_MCA_btl=tcp,self ssirun {flag} -H node1,node2 \
                 sh -c 'exec taskset -c $PMI_RANK lmp -log none -in liquid -var n {cells} -var s {steps}' \
                 </dev/null 2>&1 | awk '/^Loop time/ {{ print $4 }}'"
            );
            Ok::<_, Error>(cluster.ok(1, &command).parse::<f64>()? * 1e6)
        };
        let times = alternate(7, || run("--checkpoint saved"), || run(""))?;
        let name = format!("job.lammps.{}atoms", 4 * cells.pow(3));
        print(&name, &times, "plain TCP", Unit::Micros, PerformanceGoal::AtMost(1.15));
    }
    Ok(())
}

/// The save and the resume of a job with 1 GiB. The targets' 2 s are added to the peers' times.
pub fn save_and_resume() -> Result<(), Error> {
    const HOLDER: &str = "import signal; memory = b'x' * (1 << 30)\n\
                          signal.signal(signal.SIGUSR1, lambda *_: print(flush=True))\n\
                          print(flush=True)\nwhile True: signal.pause()";
    let cluster = cluster(2, &TCP)?;
    let timed = |node: u32, command: &str| {
        let began = Instant::now();
        cluster.ok(node, command);
        began.elapsed().as_secs_f64() * 1e6
    };
    let [mut saves, mut resumes] = [(); 2].map(|()| BlockMeasurements { ours: Vec::new(), peer: Vec::new() });
    let job = "$(ssi jobs | awk 'NR == 2 { print $1 }')";
    for round in 0..4 {
        // The nodes take turns, so that no image or file is read from the cache of its writer.
        let (node, began) = (1 + round % 2, Instant::now());
        let words = [
            "ssirun",
            "--checkpoint=/ssi/job",
            "--wdir=/",
            &format!("-H{node}"),
            "/usr/bin/python3",
            "-c",
            HOLDER,
        ];
        let mut launcher = cluster
            .command(1, &words)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        if round > 0 {
            cluster.ok(1, &format!("until [ -n \"{job}\" ]; do :; done; ssi job signal {job} USR1"));
        }
        let mut lines = BufReader::new(launcher.stdout.take().ok_or("no output")?).lines();
        lines.next().ok_or("the job does not run")??;
        if round > 0 {
            resumes.ours.push(began.elapsed().as_secs_f64() * 1e6);
            resumes.peer.push(timed(node, "dd if=/ssi/file of=/dev/null bs=1M") + 1e6);
        }
        saves.ours.push(timed(1, &format!("ssi job save {job}")));
        launcher.wait()?;
        cluster.ok(1, "rm -f /ssi/file");
        saves.peer.push(timed(node, "dd if=/dev/zero of=/ssi/file bs=1M count=1024 conv=fsync") + 2e6 / 1.5);
    }
    print("job.save.1GiB", &saves, "dd+1.33s", Unit::Micros, PerformanceGoal::AtMost(1.5));
    print("job.resume.1GiB", &resumes, "dd+1s", Unit::Micros, PerformanceGoal::AtMost(2.0));
    Ok(())
}
