//! The volumes, as the commands and the monitor list them.

use super::jobs::printable;
use crate::units::format_bytes;
use volume::catalog::VolumeStatus;

pub const HEAD: [&str; 9] = ["NAME", "STATE", "SIZE", "ALLOCATED", "FS", "COPIES", "NODE", "PATH", "OWNER"];
pub const STATES: [&str; 3] = ["free", "in-use", "unavailable"];

/// One of [`STATES`].
pub fn state(volume: &VolumeStatus) -> &'static str {
    let [free, in_use, unavailable] = STATES;
    match volume.node {
        _ if volume.is_unavailable => unavailable,
        Some(_) => in_use,
        None => free,
    }
}

/// The cells under [`HEAD`].
pub fn cells(volume: &VolumeStatus) -> Vec<String> {
    let known = |text: String| if volume.is_unavailable { "?".into() } else { text };
    let optional = |text: &Option<String>| text.as_deref().map(printable).unwrap_or_default();
    vec![
        volume.name.clone(),
        state(volume).into(),
        known(format_bytes(volume.size)),
        known(format_bytes(volume.allocated)),
        known(volume.label.filesystem().name().into()),
        known(volume.copies.to_string()),
        optional(&volume.node),
        optional(&volume.label.path),
        optional(&volume.label.owner),
    ]
}
