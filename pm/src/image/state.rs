//! The state of a process as a whole: what procfs shows, what only the process can tell, and its restoration.

pub mod affinity;
pub mod capture;
mod landlock;
pub mod restore;
pub mod semaphores;
pub mod survey;
