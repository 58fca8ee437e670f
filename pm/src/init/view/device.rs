//! Steers the device number of the shared filesystem, whose low byte is part of every ftok(3) key.
//!
//! The kernel gives a mount the lowest free number. So spare mounts take the lower ones for a moment.

use crate::system_v::SHARED_DEVICE_BYTE;
use rustix::mount::{MountFlags, UnmountFlags, unmount};
use std::path::Path;
use std::{fs, io};

const SPARES_MAX: usize = 1_024;

/// Runs `mount` when the next number has [`SHARED_DEVICE_BYTE`], if that can be arranged. `scratch` is an unused directory.
pub(super) fn with_common_number<T>(scratch: &Path, mount: impl FnOnce() -> T) -> T {
    if mount_spare(scratch).is_err() {
        return mount();
    }
    let _ = take_lower_numbers(scratch);
    let mounted = mount();
    let _ = unmount(scratch, UnmountFlags::DETACH);
    mounted
}

fn take_lower_numbers(scratch: &Path) -> io::Result<()> {
    // A FUSE mount appears here. Each further node of a machine would need 256 spares more than the last.
    let other_node = format!("/sys/class/bdi/0:{SHARED_DEVICE_BYTE}");
    for count in (0..SPARES_MAX).take_while(|_| !Path::new(&other_node).exists()) {
        let spare = scratch.join(count.to_string());
        fs::create_dir(&spare)?;
        mount_spare(&spare)?;
        if rustix::fs::stat(&spare)?.st_dev as u8 == SHARED_DEVICE_BYTE {
            return Ok(unmount(&spare, UnmountFlags::empty())?);
        }
    }
    Ok(())
}

fn mount_spare(point: &Path) -> rustix::io::Result<()> {
    rustix::mount::mount("spare", point, "tmpfs", MountFlags::empty(), None)
}
