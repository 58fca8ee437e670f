//! Translates Slurm's words into the queue's requests. Does no I/O beyond reading a script and taking a [`claim`].
//!
//! [`table`] lists the options of `sbatch`, `salloc` and `srun`, and [`Options`] collects their values. From those come
//! a [`crate::Submission`], or the layout of a [`step`]. [`mod@format`] has the column formats of the listing commands.

mod chunks;
pub mod claim;
mod directives;
mod error;
pub mod format;
mod options;
pub mod step;
mod submission;
pub mod table;
#[cfg(test)]
mod tests;
pub mod values;

pub use crate::allocation::has_classes;
pub use crate::client::UNAVAILABLE;
pub use crate::job::SlurmOptions;
pub use crate::pattern::Writer;
pub use crate::wiki::tasks::MAUI_REFUSAL;
pub use directives::BatchScript;
pub use error::{Error, Problem};
pub use options::{Options, PARTITION};
pub use submission::{LINKS_DIRECTORY, Submitter};

/// The most subjobs of one array.
pub const ARRAY_SIZE_MAX: u64 = crate::array::SUBJOBS_MAX;
