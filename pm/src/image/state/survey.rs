//! Inspects a process through procfs alone: what it consists of, and everything that prevents a move.

use crate::image::descriptors::DescriptorClassifier;
use crate::image::files::{FileResolver, PathLookupError, locks};
use crate::image::lender::{children, namespace};
use crate::image::memory::{MemoryArea, shared_memory};
use crate::image::process::{Process, credentials_in, shown};
use crate::image::{Error, arch, memory, rings};
use crate::pid_space::clock;
use crate::pid_space::instruction_sets;
use crate::rights::{MovePolicy, Right, Rights};
use crate::sys::{inject, signal};
use crate::wire::migration::Obstacle;
use crate::wire::process_image::{DescriptionKind, FileId, Image, MachineFeatures};
use base::status::StatusFile;
use rustix::fs::Access;
use std::os::unix::fs::MetadataExt;

pub const THREADS_MAX: usize = 1_024;
/// Relayed streams, children and lent open files together.
const LOANS_MAX: usize = 256;
const NAMESPACES: [&str; 7] = ["pid", "pid_for_children", "net", "user", "ipc", "uts", "cgroup"];

/// The part of an image that procfs shows.
#[derive(Debug)]
pub struct ProcessSurvey {
    pub image: Image,
    pub areas: Vec<MemoryArea>,
    pub status: StatusFile,
    pub threads: Vec<u32>,
    pub reasons: Vec<String>,
    pub obstacle: Obstacle,
}

/// Inspects a process without stopping it. `missing` are mapped files that the target lacks.
pub fn survey(
    process: Process,
    files: &mut FileResolver,
    classifier: &mut DescriptorClassifier,
    missing: &[Vec<u8>],
    is_frozen: bool,
) -> Result<ProcessSurvey, Error> {
    let (status, threads) = (process.status()?, process.threads()?);
    if status.field("State").starts_with('Z') {
        return Err(Error::refused("its main thread has exited"));
    }
    let mut image = Image::default();
    read_attributes(process, &status, &mut image)?;
    let mut reasons = Vec::new();
    let is_forbidden = !classifier.is_for_checkpoint() && check_placement(process, &image, &mut reasons)?;
    check_process(process, &status, is_frozen, &mut reasons)?;
    // A target of an earlier release would reset the signal, and a move cannot tell the target's release.
    if !classifier.is_for_checkpoint() && status.number("SigIgn", 16) & signal::bit(libc::SIGTRAP) != 0 {
        reasons.push("it ignores SIGTRAP".into());
    }
    check_threads(process, &threads, &image, &mut reasons)?;
    // Locate the working directory first, because finding a renamed directory corrects the paths of the files in it.
    let path = process.link("cwd")?;
    let directory = std::fs::metadata(process.path("cwd")).map_err(|_| PathLookupError::Deleted);
    let locate = |metadata: std::fs::Metadata| {
        let lent =
            files.lender.as_ref().and_then(|lender| lender.by_path(&path, metadata.ino(), Access::EXISTS));
        lent.map_or_else(|| files.locate(&path, &metadata), Ok)
    };
    match directory.and_then(locate) {
        Ok(directory) => image.directory = Some(directory),
        Err(what) => reasons.push(format!("its working directory was {what}")),
    }
    let areas = memory::areas(process)?;
    if is_pmix_client(process, &areas) {
        reasons.push(
            "it is a rank that has loaded Open MPI or PMIx, which reaches its server only on this node"
                .into(),
        );
    }
    image.mappings = memory::mappings(&areas, files, missing, &mut reasons);
    shared_memory::survey(process, &areas, files, &mut image, &mut reasons)?;
    image.children = children::survey(process, files.lender.as_ref(), is_frozen, &mut reasons)?;
    match rings::survey(process, &areas, is_frozen, &mut image) {
        Err(Error::Ended) => return Err(Error::Ended),
        outcome => reasons.extend(outcome.err().into_iter().flat_map(Error::reasons)),
    }
    classifier.classify(files, is_frozen, &mut image, &mut reasons)?;
    check_loans(&image, &mut reasons);
    let open = Vec::from_iter(image.descriptions.iter().flat_map(|open| &open.file).map(|file| file.inode));
    let closed = areas.iter().filter(|area| files.is_shared(&area.path) && !open.contains(&area.inode));
    reasons.extend(locks::mapping_obstacles(closed, |file| locks::is_held_here(file, Some(process))));
    let inode = std::fs::metadata(process.path("exe")).ok().map(|program| program.ino());
    let program = process.link("exe").ok().and_then(|path| files.identify(&path));
    image.program =
        program.filter(|program| Some(program.inode) == inode && !missing.contains(&program.path));
    if let (None, Some(lender), Some(inode)) = (&image.program, &files.lender, inode) {
        image.program = lender.by_path(&process.link("exe")?, inode, Access::READ_OK);
    }
    let obstacle = match (is_forbidden, classifier.has_open_goto) {
        (true, _) => Obstacle::Forbidden,
        (false, true) => Obstacle::OpenGoto,
        (false, false) => Obstacle::Other,
    };
    Ok(ProcessSurvey { image, areas, status, threads, reasons, obstacle })
}

fn read_attributes(process: Process, status: &StatusFile, image: &mut Image) -> Result<(), Error> {
    image.credentials = Some(credentials_in(status));
    image.limits = crate::sys::limits::in_text(&process.text("limits")?);
    image.umask = status.number("Umask", 8) as u32;
    Ok(())
}

/// The part of a survey that concerns neither memory nor files, for a frozen process. Returns the obstacles.
pub fn survey_attributes(process: Process, image: &mut Image) -> Result<Vec<String>, Error> {
    let (status, mut reasons) = (process.status()?, Vec::new());
    read_attributes(process, &status, image)?;
    check_process(process, &status, true, &mut reasons)?;
    check_threads(process, &process.threads()?, image, &mut reasons)?;
    Ok(reasons)
}

fn is_pmix_client(process: Process, areas: &[MemoryArea]) -> bool {
    let has = |library| areas.iter().any(|area| shown(&area.path).contains(library));
    process.variable("PMIX_RANK").is_some()
        && (has("/libopen-pal") || has("/libpmix") && process.variable("PMI_FD").is_none())
}

fn check_loans(image: &Image, reasons: &mut Vec<String>) {
    let lent =
        image.descriptions.iter().filter_map(|open| open.file.as_ref()).filter(|file| file.loan.is_some());
    if lent.clone().count() + image.relayed.len() + image.children.len() > LOANS_MAX {
        reasons.push(format!("it has more than {LOANS_MAX} children, pipes, connections and removed or locked files to leave behind"));
    }
    // The descriptor and the mapping would be on two mounts, with a cache each.
    for mapped in
        image.mappings.iter().filter_map(|mapping| mapping.file.as_ref()).filter(|file| file.is_lent)
    {
        if lent.clone().any(|file| (file.device, file.inode) == (mapped.device, mapped.inode)) {
            let path = shown(&mapped.path);
            reasons.push(format!(
                "it has mapped the node-local file {path}, which it has locked or which was renamed"
            ));
        }
    }
}

/// True if the process is pinned or lacks the right to migrate.
fn check_placement(process: Process, image: &Image, reasons: &mut Vec<String>) -> Result<bool, Error> {
    let mut refuse_if = |is_so: bool, reason: &str| {
        reasons.extend(is_so.then(|| reason.to_owned()));
        is_so
    };
    let locks =
        image.limits.iter().find(|limit| limit.resource == libc::RLIMIT_LOCKS).cloned().unwrap_or_default();
    let mut is_forbidden = refuse_if(
        !Rights::from_limit(locks.hard).include(Right::Migrate),
        "it lacks the right to migrate (ssi cap)",
    );
    is_forbidden |=
        refuse_if(MovePolicy::from_limit(locks.soft) == MovePolicy::Pinned, "it is pinned (migrate --unpin)");
    let is_mark = |limit: &crate::wire::ResourceLimit| {
        limit.resource == libc::RLIMIT_RTTIME && crate::rights::SERVICE_MARKS.contains(&limit.hard)
    };
    refuse_if(image.limits.iter().any(is_mark), "it belongs to a service (ssi service move)");
    let is_pin = |variable: &[u8]| variable.starts_with(b"SSI_PINNED=");
    is_forbidden |= refuse_if(
        process.read("environ")?.split(|byte| *byte == 0).any(is_pin),
        "it is pinned (onnode --pin)",
    );
    Ok(is_forbidden)
}

fn check_process(
    process: Process,
    status: &StatusFile,
    is_frozen: bool,
    reasons: &mut Vec<String>,
) -> Result<(), Error> {
    let mut refuse_if = |is_so: bool, reason: &str| reasons.extend(is_so.then(|| reason.to_owned()));
    refuse_if(!arch::SUPPORTED, "only x86-64 processes can move");
    refuse_if(status.field("State").starts_with('T'), "it is stopped; continue it first");
    let tracer = status.number("TracerPid", 10);
    refuse_if(!is_frozen && tracer != 0, &format!("process {tracer} traces it"));
    let has_trap = status.number("ShdPnd", 16) & signal::bit(libc::SIGTRAP) != 0;
    let has_undo = std::path::Path::new(&crate::system_v::undo_marker(process.0)).exists();
    refuse_if(has_undo, "it has used SEM_UNDO on another node's semaphores");
    refuse_if(has_trap, "it has SIGTRAP pending");
    refuse_if(process.link("root")? != b"/", "it runs in a chroot");
    let profile = |of: Process| of.text("attr/apparmor/current").unwrap_or_default();
    let is_confined = profile(process).contains("(enforce)") && profile(process) != profile(Process::own());
    refuse_if(is_confined, "an AppArmor profile confines it");
    refuse_if(!namespace::is_of_view(process), "it has its own mnt namespace");
    for name in NAMESPACES {
        let link = |of: Process| of.link(&format!("ns/{name}")).ok();
        refuse_if(link(process) != link(Process::own()), &format!("it has its own {name} namespace"));
    }
    Ok(())
}

fn check_threads(
    process: Process,
    threads: &[u32],
    image: &Image,
    reasons: &mut Vec<String>,
) -> Result<(), Error> {
    if threads.len() > THREADS_MAX {
        reasons.push(format!("it has more than {THREADS_MAX} threads"));
        return Ok(());
    }
    let own = Process::own().status()?;
    let mut found = std::collections::BTreeSet::new();
    for &tid in threads {
        // A thread of a running process may have exited.
        let Ok(status) = Process(tid).status() else { continue };
        let differs = |name: &str| status.field(name) != own.field(name);
        let checks = [
            (differs("Seccomp_filters"), "it has a seccomp filter of its own".to_owned()),
            (status.field("x86_Thread_features").contains("shstk"), "it uses a shadow stack".into()),
            (status.number("SigPnd", 16) & signal::bit(libc::SIGTRAP) != 0, "it has SIGTRAP pending".into()),
            (
                Some(credentials_in(&status)) != image.credentials,
                "its threads have different credentials".into(),
            ),
            (!inject::shares_files(process.0, tid), "a thread has its own descriptors or directory".into()),
        ];
        found.extend(checks.into_iter().filter(|check| check.0).map(|check| check.1));
    }
    reasons.extend(found);
    Ok(())
}

impl ProcessSurvey {
    /// Files that the target must have, and privately mapped ones that it may lack.
    pub fn files(&self) -> (Vec<FileId>, Vec<FileId>) {
        let open = self.image.descriptions.iter().filter(|open| open.kind() == DescriptionKind::File);
        let mut required: Vec<FileId> = open.filter_map(|open| open.file.clone()).collect();
        let mut mapped = Vec::new();
        for mapping in &self.image.mappings {
            let list = if mapping.flags as i32 & libc::MAP_SHARED == 0 { &mut mapped } else { &mut required };
            list.extend(mapping.file.clone().filter(|file| !list.contains(file)));
        }
        required.retain(FileId::is_plain);
        (required, mapped)
    }

    pub fn name(&self) -> String {
        shown(self.status.field("Name").as_bytes())
    }
}

/// The properties of this machine that a process may depend on.
pub fn machine() -> Result<MachineFeatures, Error> {
    if std::path::Path::new(crate::pid_space::startup::PENDING).exists() {
        return Err(Error::refused("the node has no root or mounts yet"));
    }
    Ok(MachineFeatures {
        boot_id: clock::boot_id(),
        processor: crate::procfs::processor(),
        extended_bytes: arch::extended_bytes(),
        vdso: memory::vdso::own()?,
        root: crate::pid_space::root::name(),
    })
}

/// Why a process from `source` cannot run on `target`.
pub fn incompatibilities(source: &MachineFeatures, target: &MachineFeatures) -> Vec<String> {
    // Only x86-64 has an XSAVE area.
    if source.extended_bytes != 0 && target.extended_bytes == 0 {
        return vec!["the node has another architecture; only x86-64 processes can move".into()];
    }
    let lacking = instruction_sets::lacking(&source.processor, &target.processor);
    let checks = [
        (!lacking.is_empty(), format!("the processor lacks {}", lacking.join(" "))),
        (source.extended_bytes != target.extended_bytes, "the processor has other vector registers".into()),
        (source.root != target.root, "the node has another root (see `ssi root list`)".into()),
        (source.vdso != target.vdso, "the kernel is another build (its vDSO differs)".into()),
    ];
    checks.into_iter().filter(|check| check.0).map(|check| check.1).collect()
}

/// Why a checkpoint from `source` cannot be restarted on `target`. Unlike a move, that works under another kernel.
pub fn obstacles_to_restart(source: &MachineFeatures, target: &MachineFeatures) -> Vec<String> {
    incompatibilities(&MachineFeatures { vdso: target.vdso.clone(), ..source.clone() }, target)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_target_needs_every_processor_feature_and_the_same_kernel() {
        let machine = |processor: &str, extended_bytes, vdso: u8| MachineFeatures {
            processor: processor.into(),
            extended_bytes,
            vdso: vec![vdso],
            ..MachineFeatures::default()
        };
        assert!(incompatibilities(&machine("sse avx", 832, 1), &machine("sse avx fma", 832, 1)).is_empty());
        let reasons = incompatibilities(&machine("sse avx avx2", 832, 1), &machine("sse avx2", 576, 2));
        assert_eq!((reasons.len(), &reasons[0][..]), (3, "the processor lacks avx"));
        assert!(obstacles_to_restart(&machine("sse pti", 832, 1), &machine("sse", 832, 2)).is_empty());
        let reasons = incompatibilities(&machine("sse avx", 832, 1), &machine("", 0, 2));
        assert!(reasons.len() == 1 && reasons[0].contains("another architecture"), "{reasons:?}");
    }
}
