//! Maps rings at the addresses that they had.
//!
//! The kernel lets no caller choose the address of a ring. So all other free addresses are taken for a moment, which
//! leaves the kernel one choice.

use crate::image::arch::ADDRESSES_END;
use crate::image::memory::rebuild::{advise, with_file};
use crate::image::process::Process;
use crate::image::tracee::Tracee;
use crate::image::{Error, ErrorContext, memory, refuse_if_any};
use crate::procfs::LOCAL_PROC;
use crate::sys::{limits, native};
use crate::wire::ResourceLimit;
use crate::wire::process_image::Mapping;
use crate::wire::ranges::{self, Range};
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;

/// The kernel looks for free addresses below the room that it has left for the stack, and then from a third of the
/// address space upwards. If a program starts with a higher limit than this, some addresses are in neither range.
const STACK_LIMIT_MAX: u64 = 1 << 46;
/// A security module may forbid mappings below this address.
const LOW_END: u64 = 64 << 10;

/// The limit with which a stub starts in place of `limit`. The process gets its own limits back later.
pub fn limit_of_stub(limit: ResourceLimit) -> ResourceLimit {
    match limit.resource {
        libc::RLIMIT_STACK => ResourceLimit { soft: limit.soft.min(STACK_LIMIT_MAX), ..limit },
        _ => limit,
    }
}

fn setting(name: &str) -> u64 {
    let text = std::fs::read_to_string(format!("{LOCAL_PROC}/sys/vm/{name}")).unwrap_or_default();
    text.trim().parse().unwrap_or(0)
}

/// Why [`map`] would fail under these limits.
pub fn obstacle(limits: &[ResourceLimit]) -> Option<&'static str> {
    let is_bound =
        |limit: &ResourceLimit| limit.resource == libc::RLIMIT_AS && limit.hard != libc::RLIM_INFINITY;
    let reason = "its io_uring cannot be mapped again under a hard limit on addresses (ulimit -v)";
    limits.iter().any(is_bound).then_some(reason)
}

/// Makes sure that [`map`] will work in a shadow that becomes a stub, since the process is lost if it fails there.
pub fn prepare_shadow(shadow: Process) -> Result<(), Error> {
    let own = limits::in_text(&shadow.text("limits")?);
    let personality = i32::from_str_radix(shadow.text("personality")?.trim(), 16).unwrap_or(0);
    let is_legacy = personality & libc::ADDR_COMPAT_LAYOUT != 0 || setting("legacy_va_layout") != 0;
    let legacy =
        is_legacy.then_some("its io_uring cannot be mapped again under the legacy layout of addresses");
    refuse_if_any(obstacle(&own).into_iter().chain(legacy).map(String::from).collect())?;
    // For other users the stub is set-user-id, so the kernel lowers the limit itself.
    let stack = own.get(libc::RLIMIT_STACK as usize).ok_or(Error::Ended)?;
    if stack.soft > STACK_LIMIT_MAX && shadow.credentials()?.uids.first() == Some(&0) {
        native::set_limit(shadow.0, &limit_of_stub(stack.clone()))
            .context("lower the limit of its shadow's stack")?;
    }
    Ok(())
}

/// Maps those of `mappings` that belong to rings, whose addresses must be free.
pub fn map(
    tracee: &mut Tracee,
    mappings: &[Mapping],
    files: &BTreeMap<Vec<u8>, OwnedFd>,
) -> Result<(), Error> {
    let wanted = Vec::from_iter(mappings.iter().filter(|mapping| mapping.is_ring()));
    if wanted.is_empty() {
        return Ok(());
    }
    let taken = Vec::from_iter(memory::bare_areas(tracee.process)?.iter().map(|area| area.range));
    let taken = ranges::union(&taken, &[]);
    let lowest = setting("mmap_min_addr").next_multiple_of(crate::image::arch::PAGE);
    let low = ranges::subtract(&[Range { start: lowest.min(LOW_END), end: LOW_END }], &taken);
    let free = ranges::subtract(&[Range { start: lowest.max(LOW_END), end: ADDRESSES_END }], &taken);
    let flags = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_NORESERVE | libc::MAP_FIXED) as u64;
    let reserving = |range: &Range| [range.start, range.len(), libc::PROT_NONE as u64, flags, u64::MAX, 0];
    let mut calls = tracee.calls();
    for range in low.iter().filter(|range| range.len() > 0) {
        calls.may(libc::SYS_mmap, &reserving(range));
    }
    for range in &free {
        calls.must(
            "place its io_uring, which needs `ulimit -v unlimited`",
            libc::SYS_mmap,
            &reserving(range),
        );
    }
    let mut places = Vec::new();
    for mapping in &wanted {
        let file = mapping.file.as_ref().and_then(|file| files.get(&file.path));
        let (length, protection) = (mapping.range().len(), mapping.protection.into());
        calls.must("unmap memory", libc::SYS_munmap, &[mapping.start, length]);
        with_file(
            &mut calls,
            file.ok_or_else(|| Error::refused("the image is malformed"))?,
            |calls, number| {
                let arguments = [0, length, protection, libc::MAP_SHARED as u64, number, mapping.offset];
                places.push(calls.must("map its io_uring", libc::SYS_mmap, &arguments));
            },
        );
        advise(&mut calls, mapping);
    }
    let rings = Vec::from_iter(wanted.iter().map(|mapping| mapping.range()));
    for range in ranges::subtract(&ranges::union(&low, &free), &rings) {
        calls.must("unmap memory", libc::SYS_munmap, &[range.start, range.len()]);
    }
    let results = tracee.run(tracee.leader(), &calls)?;
    match wanted.iter().zip(places).all(|(mapping, place)| results[place] == mapping.start) {
        true => Ok(()),
        false => Err(Error::refused("the kernel has mapped its io_uring at another address")),
    }
}
