//! The parts of `test --long`, which takes too many hours to be begun again after an interruption.

use clap::ValueEnum;

/// In the order in which they run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// The first round, with the long tests and fresh seeds
    Local,
    /// All further rounds
    Repeats,
    Verbs,
    Packages,
    LowMemory,
    Shares,
    KernelUpdate,
    Mixed,
    SharedDisk,
    Debian13,
}

impl Part {
    pub fn of_round(round: u32) -> Part {
        if round == 1 { Part::Local } else { Part::Repeats }
    }

    pub fn flag(self) -> String {
        format!("--part={}", self.to_possible_value().expect("no part is hidden").get_name())
    }
}
