//! The resource limits that a shadow needs. It inherits those of the process that it replaces, and takes the process
//! with it if it cannot start.

use crate::image::tracee::SyscallBatch;
use crate::wire::process_image::Image;

struct Need {
    resource: u32,
    /// The option of `ulimit`, and the bytes in its unit.
    option: (char, u64),
    least: u64,
}

const NEEDS: [Need; 4] = [
    Need { resource: libc::RLIMIT_AS, option: ('v', 1 << 10), least: 64 << 20 },
    Need { resource: libc::RLIMIT_DATA, option: ('d', 1 << 10), least: 16 << 20 },
    Need { resource: libc::RLIMIT_STACK, option: ('s', 1 << 10), least: 256 << 10 },
    Need { resource: libc::RLIMIT_NOFILE, option: ('n', 1), least: 16 },
];

/// Each need with the process's soft and hard limit.
fn needs_of(image: &Image) -> impl Iterator<Item = (&'static Need, u64, u64)> {
    NEEDS.iter().filter_map(|need| {
        let limit = image.limits.iter().find(|limit| limit.resource == need.resource)?;
        Some((need, limit.soft, limit.hard))
    })
}

/// Why the process cannot leave a shadow behind.
pub fn obstacles(image: &Image) -> impl Iterator<Item = String> {
    needs_of(image).filter(|(need, _, hard)| *hard < need.least).map(|(need, ..)| {
        let (option, unit) = need.option;
        format!(
            "the shadow that it leaves at home needs `ulimit -H{option}` of {} or more",
            need.least / unit
        )
    })
}

/// Raises the soft limits of the process that is about to execute the shadow.
pub fn raise(calls: &mut SyscallBatch, image: &Image) {
    for (need, soft, hard) in needs_of(image) {
        // An unlimited stack would change where the kernel maps libraries.
        let soft = if need.resource == libc::RLIMIT_STACK { soft.max(need.least) } else { hard };
        let limit = calls.words(&[soft, hard]);
        calls.may(libc::SYS_prlimit64, &[0, need.resource.into(), limit, 0]);
    }
}
