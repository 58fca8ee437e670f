//! The sending side of rfork: reads a paused process from /proc, and streams its image on the channel of the task that restores
//! it.
//!
//! Invariant: the waiting caller gets the outcome exactly once, and the paused process is gone afterwards.

use crate::procfs::LOCAL_PROC;
use crate::procfs::stat::StatFields;
use crate::procfs::{open_files, processor};
use crate::sys::signal::ignore_children;
use crate::wire::image::{Image, Mapping, PageRun};
use prost::Message;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

/// Holes of at most this many pages are sent along with their neighbours.
const HOLE_PAGES_MAX: u64 = 4;
/// Bits of a page's entry in `pagemap`: it is in memory, or swapped out.
const PRESENT: u64 = 0b11 << 62;

/// A paused process, and where its copy resumes.
#[derive(Debug)]
pub struct PausedProcess {
    /// The process's pid; it is our child.
    pub pid: u32,
    /// The address at which the copy resumes.
    pub entry: u64,
    /// The first argument of the entry point.
    pub argument: u64,
    /// The copy's thread pointer.
    pub thread: u64,
    /// Yields a byte once the process has paused.
    pub ready: File,
    /// Receives the outcome: an errno, or 0 when the copy runs.
    pub outcome: File,
}

/// Produces the byte stream of a process image.
#[derive(Debug)]
pub struct ImageSender {
    still: PausedProcess,
    memory: File,
    /// The unsent part of the image's encoded description, which precedes the pages.
    head: Vec<u8>,
    runs: std::vec::IntoIter<PageRun>,
    run: PageRun,
    reply: Vec<u8>,
    reported: bool,
}

impl ImageSender {
    /// Builds the description of the process.
    ///
    /// # Errors
    /// EOPNOTSUPP if it has shared or device memory, or an error from /proc. The outcome has then been reported.
    pub fn pack(mut paused: PausedProcess) -> Result<ImageSender, Errno> {
        match describe(&mut paused) {
            Ok((image, memory)) => {
                let runs = image.runs.clone().into_iter();
                let body = image.encode_to_vec();
                let head = [&(body.len() as u32).to_le_bytes()[..], &body].concat();
                Ok(ImageSender {
                    still: paused,
                    memory,
                    head,
                    runs,
                    run: PageRun::default(),
                    reply: Vec::new(),
                    reported: false,
                })
            }
            Err(errno) => {
                conclude(&mut paused, errno.raw_os_error());
                Err(errno)
            }
        }
    }

    /// The next bytes, at most `room`; none when all have been taken.
    pub fn next(&mut self, room: usize) -> Vec<u8> {
        if !self.head.is_empty() {
            return self.head.drain(..room.min(self.head.len())).collect();
        }
        if self.run.length == 0 {
            let Some(run) = self.runs.next() else { return Vec::new() };
            self.run = run;
        }
        let length = self.run.length.min(room as u64);
        let mut bytes = vec![0; length as usize];
        read_pages(&self.memory, self.run.start, &mut bytes);
        self.run = PageRun { start: self.run.start + length, length: self.run.length - length };
        bytes
    }

    /// Handles the restorer's reply bytes.
    pub fn hear(&mut self, data: &[u8]) {
        self.reply.extend_from_slice(data);
        if let Some(errno) = self.reply.first_chunk() {
            self.tell(i32::from_le_bytes(*errno));
        }
    }

    /// Reports the outcome; only the first call counts.
    pub fn tell(&mut self, errno: i32) {
        if !std::mem::replace(&mut self.reported, true) {
            conclude(&mut self.still, errno);
        }
    }

    /// True once the outcome is known.
    pub fn is_told(&self) -> bool {
        self.reported
    }
}

fn conclude(paused: &mut PausedProcess, errno: i32) {
    if let Some(pid) = i32::try_from(paused.pid).ok().and_then(Pid::from_raw) {
        // Suppress SIGCHLD: a shadow's signals go to the task.
        ignore_children();
        // The paused process is our unreaped child, so its pid cannot have been reused.
        let _ = kill_process(pid, Signal::KILL);
        let _ = rustix::io::retry_on_intr(|| waitpid(Some(pid), WaitOptions::empty()));
    }
    // The waiting parent may be gone.
    let _ = paused.outcome.write_all(&errno.to_ne_bytes());
}

/// Unreadable pages are guard pages, or lie beyond the end of a file that has just shrunk; the copy gets zeros there.
fn read_pages(memory: &File, start: u64, bytes: &mut [u8]) {
    let mut done = 0;
    while done < bytes.len() {
        match memory.read_at(&mut bytes[done..], start + done as u64) {
            Ok(count) if count > 0 => done += count,
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            _ => {
                let page = rustix::param::page_size();
                let next = (start as usize + done) / page * page + page - start as usize;
                done = next.min(bytes.len());
            }
        }
    }
}

fn of(error: std::io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap_or(Errno::IO)
}

fn describe(paused: &mut PausedProcess) -> Result<(Image, File), Errno> {
    // The ready byte never arrives if the process has been killed.
    paused.ready.read_exact(&mut [0]).map_err(|_| Errno::CHILD)?;
    let process = PathBuf::from(LOCAL_PROC).join(paused.pid.to_string());
    let memory = File::open(process.join("mem")).map_err(of)?;
    let pages = File::open(process.join("pagemap")).map_err(of)?;
    let maps = std::fs::read(process.join("maps")).map_err(of)?;
    let mut image = Image {
        entry: paused.entry,
        argument: paused.argument,
        thread: paused.thread,
        processor: processor(),
        files: open_files(&paused.pid.to_string(), true),
        program: std::fs::read_link(process.join("exe")).map_err(of)?.into_os_string().into_vec(),
        ..Image::default()
    };
    for line in String::from_utf8_lossy(&maps).lines() {
        let part = MapsEntry::parse(line)?;
        match part.name {
            // The kernel maps this page at the same address in every process.
            "[vsyscall]" => continue,
            // Send our own vDSO, because that of a process that has migrated is patched.
            "[vdso]" => image.vdso = crate::rfork::restorer::own_vdso()?,
            _ if !part.mapping.kernel.is_empty() => {}
            _ => part.content(&memory, &pages, &mut image.runs)?,
        }
        image.mappings.push(part.mapping);
    }
    let stat = std::fs::read(process.join("stat")).map_err(of)?;
    image.layout = layout(&stat, &image.mappings).unwrap_or_default();
    Ok((image, memory))
}

/// A line of `maps`.
struct MapsEntry<'a> {
    mapping: Mapping,
    file: bool,
    name: &'a str,
}

impl MapsEntry<'_> {
    /// `start-end perms offset device inode path`.
    fn parse(line: &str) -> Result<MapsEntry<'_>, Errno> {
        let mut words = line.splitn(6, ' ');
        let mut word = || words.next().ok_or(Errno::PROTO);
        let (range, permissions, _, _, inode) = (word()?, word()?, word()?, word()?, word()?);
        let name = word().unwrap_or_default().trim_start();
        let hex = |text| u64::from_str_radix(text, 16).map_err(|_| Errno::PROTO);
        let (start, end) = range.split_once('-').ok_or(Errno::PROTO)?;
        let (start, end) = (hex(start)?, hex(end)?);
        let protection =
            [('r', 1), ('w', 2), ('x', 4)].into_iter().filter(|(flag, _)| permissions.contains(*flag));
        let protection: u32 = protection.map(|(_, bit)| bit).sum();
        // Writable shared memory would diverge between the nodes; a read-only mapping is as good as a copy.
        let written = permissions.ends_with('s') && permissions.contains('w');
        let is_plain = name == "/dev/zero" || name.starts_with("/dev/shm/") && permissions.ends_with('p');
        if written || name.starts_with("/dev/") && !is_plain {
            return Err(Errno::OPNOTSUPP);
        }
        let kernel = if name.starts_with("[v") { name.to_owned() } else { String::new() };
        let mapping = Mapping { start, length: end - start, protection, grows: name == "[stack]", kernel };
        Ok(MapsEntry { mapping, file: inode != "0" && name != "/dev/zero", name })
    }

    /// Adds the ranges to send: a file mapping up to the end of its file, and the touched pages of other memory.
    fn content(&self, memory: &File, pages: &File, runs: &mut Vec<PageRun>) -> Result<(), Errno> {
        let Mapping { start, length, .. } = self.mapping;
        let page = rustix::param::page_size() as u64;
        if self.file {
            let is_readable = |end: &u64| memory.read_exact_at(&mut [0], start + end - 1).is_ok();
            let readable = (1..=length / page).rev().map(|count| count * page).find(is_readable);
            runs.extend(readable.map(|length| PageRun { start, length }));
            return Ok(());
        }
        let mut entries = vec![0; 64 << 10];
        let (first, count) = (start / page, length / page);
        let mut at = 0;
        while at < count {
            let wanted = ((count - at) * 8).min(entries.len() as u64) as usize;
            pages.read_exact_at(&mut entries[..wanted], (first + at) * 8).map_err(of)?;
            for entry in entries[..wanted].as_chunks().0 {
                if u64::from_ne_bytes(*entry) & PRESENT != 0 {
                    add_page(runs, (first + at) * page, page, start);
                }
                at += 1;
            }
        }
        Ok(())
    }
}

/// Adds a page to the last run, if that is near and belongs to the mapping that begins at `mapping`.
fn add_page(runs: &mut Vec<PageRun>, address: u64, page: u64, mapping: u64) {
    match runs.last_mut() {
        Some(run) if run.start >= mapping && address - (run.start + run.length) <= HOLE_PAGES_MAX * page => {
            run.length = address + page - run.start;
        }
        _ => runs.push(PageRun { start: address, length: page }),
    }
}

/// The addresses for `prctl_mm_map`, from `stat`: start_code, end_code, start_data, end_data, start_brk, brk, start_stack,
/// arg_start, arg_end, env_start, env_end.
fn layout(stat: &[u8], mappings: &[Mapping]) -> Option<Vec<u64>> {
    let fields = StatFields::parse(stat)?;
    let field = |number: usize| u64::try_from(fields.number(number)?).ok();
    let heap = field(47)?;
    // procfs does not show `brk`, so use the end of the heap's mapping, which is `brk` rounded up to a page.
    let part = mappings.iter().find(|part| (part.start..part.start + part.length).contains(&heap));
    let end = part.map_or(heap, |part| part.start + part.length);
    [Some(26), Some(27), Some(45), Some(46), Some(47), None, Some(28), Some(48), Some(49), Some(50), Some(51)]
        .into_iter()
        .map(|number| number.map_or(Some(end), &field))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_that_others_write_is_refused() {
        let kind = |line| MapsEntry::parse(line).map(|part| (part.mapping.protection, part.file, part.name));
        assert_eq!(kind("1000-3000 r-xp 00000000 08:01 7     /bin/a b"), Ok((5, true, "/bin/a b")));
        assert_eq!(kind("1000-3000 rw-p 00000000 00:00 0"), Ok((3, false, "")));
        assert_eq!(kind("1000-3000 r--s 00000000 08:01 7 /usr/cache"), Ok((1, true, "/usr/cache")));
        assert_eq!(kind("1000-3000 rw-s 00000000 00:01 7 /dev/shm/x"), Err(Errno::OPNOTSUPP));
        assert_eq!(kind("1000-3000 rw-p 00000000 00:01 7 /dev/mem"), Err(Errno::OPNOTSUPP));
        assert_eq!(kind("1000-3000 rw-p 00000000 00:01 7 /dev/shm/x"), Ok((3, true, "/dev/shm/x")));
        assert_eq!(kind("nonsense"), Err(Errno::PROTO));
        assert!(
            MapsEntry::parse("1000-3000 r--p 00000000 00:00 0 [vvar]").unwrap().mapping.kernel == "[vvar]"
        );
    }

    #[test]
    fn near_pages_travel_together_and_mappings_apart() {
        let mut runs = Vec::new();
        for (address, mapping) in
            [(0x1000, 0x1000), (0x2000, 0x1000), (0x6000, 0x1000), (0x20000, 0x1000), (0x21000, 0x21000)]
        {
            add_page(&mut runs, address, 0x1000, mapping);
        }
        let found: Vec<(u64, u64)> = runs.iter().map(|run| (run.start, run.length)).collect();
        assert_eq!(found, [(0x1000, 0x6000), (0x20000, 0x1000), (0x21000, 0x1000)]);
    }

    #[test]
    fn the_heap_ends_where_its_mapping_does() {
        let numbers = (4..=52).map(|n| (n * 0x1000).to_string()).collect::<Vec<_>>().join(" ");
        let stat = [b"7 (a) \n\xff) S ", numbers.as_bytes()].concat();
        let heap = Mapping { start: 47 * 0x1000, length: 0x800, ..Mapping::default() };
        let layout = layout(&stat, &[heap]).unwrap();
        assert_eq!(layout.len(), 11);
        assert_eq!((layout[0], layout[4], layout[5]), (26 * 0x1000, 47 * 0x1000, 47 * 0x1000 + 0x800));
    }
}
