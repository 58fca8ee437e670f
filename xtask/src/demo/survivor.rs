//! The demo's MPI job under `--every`, which outlives a node without a restart file of its own.

use super::drain::checksum;
use super::job::JOB_DIR;
use super::{JOB_TIMEOUT, RANKS_PER_NODE, REPORTS};
use crate::cluster::Cluster;
use crate::error::Error;
use crate::run::RunningCmd;

pub struct Survivor(RunningCmd);

impl Survivor {
    /// Returns when the job has been saved, and has printed more since. It is then stopped, so that it cannot end
    /// before a node does.
    pub fn start(cluster: &Cluster, home: u32, steps: u32) -> Result<Survivor, Error> {
        let (ranks, every) = (cluster.nodes() * RANKS_PER_NODE, steps / REPORTS);
        let launch = format!(
            "cd {JOB_DIR}; ssirun --checkpoint survivor --every 1h -n {ranks} -ppn {RANKS_PER_NODE} \
             ./heat -s {steps} -k {every} -o survived plate.pgm </dev/null >>survived.out 2>&1
             touch survived.ended; cat survived.out"
        );
        let job = cluster.start(home, &["sh", "-c", &launch])?;
        let save = format!(
            r#"cd {JOB_DIR}
            reports() {{ cat survived.out 2>/dev/null | grep -c ^step; }}
            exceed() {{ until [ $(reports) -gt $1 ] || [ -e survived.ended ]; do sleep 0.02; done; }}
            exceed 0; job=$(ssi jobs | awk '/heat/ {{ print $1 }}')
            ssi job save --continue $job && exceed $(reports) && ssi job signal $job STOP || ! cat survived.out"#
        );
        cluster.stdout_of(home, &["sh", "-c", &save]).map(|_| Survivor(job))
    }

    /// Returns the line to show.
    pub fn finish(mut self, undisturbed: &str) -> Result<String, Error> {
        self.0.wait(JOB_TIMEOUT)?;
        let (printed, reports) =
            (self.0.text(), |text: &str| text.lines().filter(|line| line.starts_with("step")).count());
        let is_right =
            printed.contains("gone back to its last save") && reports(&printed) == reports(undisturbed);
        match checksum(&printed).filter(|sum| is_right && Some(*sum) == checksum(undisturbed)) {
            Some(sum) => Ok(format!(
                "the running job of `ssirun --every` goes back to its save, repeats no line, and reaches checksum {sum}"
            )),
            None => Err(Error::check("the job must go back to its save, and reach the same result", printed)),
        }
    }
}
