//! rfork(3): the caller's side captures its image, and the restorer becomes its copy on another node.

pub(crate) mod image;
pub mod restorer;
