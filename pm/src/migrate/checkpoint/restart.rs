//! Rebuilds a saved process in a stub, which already has its pid and the caller's credentials.

use super::open_files::{self, FilePolicy};
use super::store::Checkpoint;
use crate::image::files::{as_path, reopen};
use crate::image::memory::rebuild::{InheritedMemory, MOVER, TracedStub, sparse_pages};
use crate::image::process::Process;
use crate::image::state::restore::SPARE_DESCRIPTORS;
use crate::image::state::{restore, survey};
use crate::image::tracee::Tracee;
use crate::image::{Error, ErrorContext, memory, refuse_if_any};
use crate::procfs::LOCAL_PROC;
use crate::sys::{inject, limits, null};
use crate::wire::process_image::{DescriptionKind, Image, Mapping, ThreadCredentials};
use crate::wire::ranges::Range;
use crate::wire::stream::STDIN;
use crate::wire::{ProcessClocks, ranges};
use base::status::StatusFile;
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities};
use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};

/// The limits that hold a process's cluster rights, and its membership of a job or service.
const MARKS: [u32; 2] = [libc::RLIMIT_LOCKS, libc::RLIMIT_RTTIME];

/// Refuses a process that this node cannot run.
pub fn check_node(Checkpoint { manifest, .. }: &Checkpoint) -> Result<(), Error> {
    let mut reasons = survey::obstacles_to_restart(&manifest.machine, &survey::machine()?);
    let meminfo = StatusFile(std::fs::read_to_string(format!("{LOCAL_PROC}/meminfo")).unwrap_or_default());
    let (needed, available) =
        (ranges::bytes(&manifest.pages) >> 20, meminfo.number("MemAvailable", 10) >> 10);
    if needed > available {
        reasons.push(format!("it needs {needed} MiB of memory, and {available} MiB are available"));
    }
    let needed = manifest.image.descriptors.last().map_or(0, |last| last.number) + SPARE_DESCRIPTORS;
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum;
    if limit.is_some_and(|limit| limit < needed.into()) {
        reasons.push(format!("it needs a limit of {needed} open files (ulimit -Hn)"));
    }
    refuse_if_any(reasons)
}

/// Stops the stub and empties its address space. `vdso` is that of the kernel under which the image was saved.
pub fn take_stub(
    process: Process,
    image: &mut Image,
    vdso: &[u8],
    scratch: u64,
    inherited: InheritedMemory,
) -> Result<TracedStub, Error> {
    let old_vdso = memory::vdso::adapt(image, vdso, scratch)?;
    let special = image.mappings.iter().filter(|mapping| !mapping.special.is_empty());
    let mut stub =
        TracedStub::clear(process, scratch, &special.cloned().collect::<Vec<Mapping>>(), inherited)?;
    stub.old_vdso = old_vdso;
    Ok(stub)
}

pub fn write_pages(tracee: &Tracee, start: u64, content: &[u8]) -> Result<(), Error> {
    let range = Range { start, end: start + content.len() as u64 };
    // Only the slower way can write to protected pages.
    if content.len() < 64 << 10 || inject::write_memory(tracee.leader(), &[range], content) < content.len() {
        tracee.write(start, content)?;
    }
    Ok(())
}

/// Leaves the process stopped, ready to be released, and returns warnings. No file changes unless all else has succeeded.
pub fn rebuild(
    stub: &mut TracedStub,
    checkpoint: Checkpoint,
    policy: FilePolicy,
) -> Result<Vec<String>, Error> {
    let Checkpoint { mut reader, mut manifest, .. } = checkpoint;
    assume_identity(&mut stub.tracee, &manifest.image)?;
    drop_capabilities(vec![&mut stub.tracee])?;
    let mut files = open_files::resolver();
    let repairs = open_files::compare(&mut manifest, &mut files, policy)?;
    let mut image = manifest.image;
    confine(&mut image)?;
    // With all its cores at hand, a single process gets the least used ones, as in a move.
    image.cpu_numbers.take_if(|numbers| numbers.are_native_in(stub.tracee.process));
    let user = crate::wire::Credentials { uid: rustix::process::geteuid().as_raw(), ..Default::default() };
    memory::copies::add_segments(&mut image);
    let (mut opened, mapped) = reopen::open_all(&image, &mut files, &user)?;
    replace_watched_null(&stub.tracee, &image, &mut opened.descriptions)?;
    stub.lay_out(&image.mappings, &[], &mapped)?;
    stub.keep_sparse(&sparse_pages(&manifest.pages))?;
    let mut filled = Vec::new();
    while let Some(record) = reader.next_record()? {
        for (start, content) in record.runs(&manifest.pages) {
            write_pages(&stub.tracee, start, content)?;
            filled.push(Range { start, end: start + content.len() as u64 });
        }
    }
    if let Some(missing) = ranges::subtract(&manifest.pages, &ranges::union(&filled, &[])).first() {
        return Err(Error::refused(format!("it lacks the page at {:#x}", missing.start)));
    }
    stub.settle_copies(&mut image.mappings, &mapped)?;
    // `ssi-init` has set the clocks.
    restore::restore(&mut stub.tracee, &image, &opened, &ProcessClocks::default(), false)?;
    repairs.apply()?;
    Ok(repairs.warnings)
}

/// An epoll cannot watch /dev/null. As an input, a pipe that has ended reads the same.
fn replace_watched_null(stub: &Tracee, image: &Image, opened: &mut [Option<OwnedFd>]) -> Result<(), Error> {
    let watches = || image.descriptions.iter().flat_map(|open| &open.event).flat_map(|epoll| &epoll.watches);
    for open in image.descriptors.iter().filter(|open| watches().any(|watch| watch.descriptor == open.number))
    {
        let (index, description) =
            (open.description as usize, &image.descriptions[open.description as usize]);
        if description.kind() != DescriptionKind::Stream
            || !stub.descriptor(description.index).is_ok_and(null::is_null)
        {
            continue;
        }
        if description.index != STDIN {
            return Err(Error::refused(format!(
                "it waits to write to descriptor {}, which /dev/null does not allow; give it a pipe or a file",
                open.number
            )));
        }
        opened[index] = Some(std::io::pipe().context("replace /dev/null")?.0.into());
    }
    Ok(())
}

/// Gives the stub the process's program file and thread ids.
pub fn assume_identity(tracee: &mut Tracee, image: &Image) -> Result<(), Error> {
    let mut calls = tracee.calls();
    let path = image.program.as_ref().map(|file| as_path(&file.path)).filter(|path| path.is_file());
    let program = path.and_then(|path| File::open(path).ok());
    if let Some(program) = &program {
        calls.must("take a file", libc::SYS_pidfd_getfd, &[MOVER, program.as_raw_fd() as u64, 0]);
        let map = calls.words(&[&image.layout[..], &[0, (MOVER + 1) << 32]].concat());
        calls.may(libc::SYS_prctl, &[libc::PR_SET_MM as u64, libc::PR_SET_MM_MAP as u64, map, 104]);
        calls.may(libc::SYS_close, &[MOVER + 1]);
    }
    tracee.run(tracee.leader(), &calls)?;
    for thread in &image.threads[1..] {
        let mut calls = tracee.calls();
        restore::create_thread(&mut calls, thread.id);
        tracee.run(tracee.leader(), &calls)?;
        tracee.adopt(thread.id)?;
    }
    Ok(())
}

/// Has the stubs, and then this process, drop the capability that [`assume_identity`] needs.
pub fn drop_capabilities(mut stubs: Vec<&mut Tracee>) -> Result<(), Error> {
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }
    // Through a thread without the capability, the user could otherwise write the memory of one that still has it.
    let set_dumpable = |tracee: &mut Tracee, is_on: bool| {
        let arguments = [libc::PR_SET_DUMPABLE as u64, is_on.into(), 0, 0, 0, 0];
        tracee.call("protect the stub", libc::SYS_prctl, arguments).map(drop)
    };
    for tracee in &mut stubs {
        set_dumpable(tracee, false)?;
        let mut calls = tracee.calls();
        let arguments = [calls.words(&[restore::CAPABILITY_VERSION_3]), calls.buffer(24)];
        calls.must("drop capabilities", libc::SYS_capset, &arguments);
        let threads: Vec<u32> = tracee.threads.keys().copied().collect();
        threads.into_iter().try_for_each(|thread| tracee.run(thread, &calls).map(drop))?;
    }
    let none = CapabilitySet::empty();
    set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })
        .context("drop capabilities")?;
    stubs.into_iter().try_for_each(|tracee| set_dumpable(tracee, true))
}

/// Replaces the saved credentials and marks by the caller's. What the process had given up, it does not regain.
pub fn confine(image: &mut Image) -> Result<(), Error> {
    const BOUNDING: usize = 3;
    let (own, saved) = (Process::own().credentials()?, image.credentials.take().unwrap_or_default());
    let mut capabilities: Vec<u64> =
        own.capabilities.iter().zip(saved.capabilities).map(|(a, b)| a & b).collect();
    if !rustix::process::geteuid().is_root() {
        // Only root can shrink this set.
        capabilities[BOUNDING] = own.capabilities[BOUNDING];
    }
    image.credentials = Some(ThreadCredentials { capabilities, no_new_privs: saved.no_new_privs, ..own });
    for (saved, own) in image.limits.iter_mut().zip(limits::in_text(&Process::own().text("limits")?)) {
        if MARKS.contains(&own.resource) {
            *saved = own;
        }
    }
    image.program = None;
    Ok(())
}
