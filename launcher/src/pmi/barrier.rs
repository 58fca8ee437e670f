//! One node's share of the job's PMI-1 barrier.
//!
//! When all local ranks have entered, the node joins a fence; they leave when that is complete.
//!
//! There is one exception. In MPI_Finalize, MPICH over UCX waits in a barrier without making network progress. Over TCP
//! another rank may need that progress to close its connections, and never arrives. [`Barrier::release_early`] is for those ranks.

/// Barriers are counted: every rank's k-th `barrier_in` belongs to barrier k.
#[derive(Debug)]
pub(crate) struct Barrier {
    entered: Vec<u32>,
    passed: Vec<u32>,
    /// The number of barriers that all ranks of the job have entered.
    complete: u32,
    /// The number of local ranks that have entered the next barrier.
    arrived: usize,
    in_fence: bool,
}

impl Barrier {
    pub fn new(ranks: usize) -> Barrier {
        Barrier { entered: vec![0; ranks], passed: vec![0; ranks], complete: 0, arrived: 0, in_fence: false }
    }

    /// Records that a rank has entered the barrier. Returns false if it is waiting already.
    pub fn enter(&mut self, rank: usize) -> bool {
        if self.entered[rank] > self.passed[rank] {
            return false;
        }
        self.entered[rank] += 1;
        self.arrived += usize::from(self.entered[rank] == self.complete + 1);
        true
    }

    /// True once for each barrier: when the node must join the fence.
    pub fn begin_fence(&mut self) -> bool {
        self.arrived == self.entered.len() && !std::mem::replace(&mut self.in_fence, true)
    }

    /// Completes the barrier after its fence, and returns the ranks to release.
    pub fn complete_fence(&mut self) -> Vec<u32> {
        self.complete += 1;
        self.in_fence = false;
        let complete = self.complete;
        self.arrived = self.entered.iter().filter(|entered| **entered > complete).count();
        self.release(|_, entered| entered <= complete)
    }

    /// Lets those waiting ranks go on for which `may_leave` holds.
    pub fn release_early(&mut self, mut may_leave: impl FnMut(usize) -> bool) -> Vec<u32> {
        self.release(|rank, _| may_leave(rank))
    }

    fn release(&mut self, mut may_leave: impl FnMut(usize, u32) -> bool) -> Vec<u32> {
        let mut released = Vec::new();
        for (rank, (entered, passed)) in self.entered.iter().zip(&mut self.passed).enumerate() {
            if *entered > *passed && may_leave(rank, *entered) {
                *passed = *entered;
                released.push(rank as u32);
            }
        }
        released
    }
}
