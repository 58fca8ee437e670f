//! Computes pi with MPI, as the integral of 4 / (1 + x²) from 0 to 1.
//!
//! ```text
//! apt-get install libmpich-dev libclang-dev
//! MPICC=mpicc.mpich cargo build --release
//! ssirun -n 6 target/release/mpi-pi
//! ```

use mpi::collective::SystemOperation;
use mpi::traits::{Communicator, CommunicatorCollectives};

const INTERVALS: i32 = 1_000_000;

fn main() {
    let universe = mpi::initialize().expect("MPI is initialised once");
    let world = universe.world();
    let width = 1.0 / f64::from(INTERVALS);
    let ours = (world.rank()..INTERVALS).step_by(world.size() as usize);
    let part: f64 = ours.map(|n| (f64::from(n) + 0.5) * width).map(|x| 4.0 / (1.0 + x * x) * width).sum();
    let mut pi = 0.0;
    world.all_reduce_into(&part, &mut pi, SystemOperation::sum());
    if world.rank() == 0 {
        println!("pi = {pi:.10} from {} ranks", world.size());
    }
}
