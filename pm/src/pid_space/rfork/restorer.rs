//! `ssi-vessel`, the restorer: a task's first program where a plain execve(2) is not enough.
//!
//! - Given a channel, it receives a process image (`wire::image`) and becomes that process.
//! - Given a list of files, it reopens them under their old descriptor numbers and executes a program.
//!
//! It runs unprivileged, with the task's user, pid, streams, directory and limits.
//!
//! Invariant: the sender of an image always gets a reply, an errno or the copy's own.

use crate::sys::restorer::{Trampoline, inherited_descriptor, replace};
use crate::wire::image::{DESCRIPTION_BYTES_MAX, Image, Mapping, OpenFile};
use bytes::Bytes;
use prost::Message;
use rustix::fs::{Mode, OFlags, SeekFrom};
use rustix::io::Errno;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::process::CommandExt;
use std::process::Command;

#[doc(hidden)]
pub use crate::compat::restorer::*;

/// The name that the binary is called by.
pub const NAME: &str = "ssi-vessel";
/// The program's path in a node view.
pub const PATH: &str = "/run/ssi/bin/ssi-vessel";
/// The environment variable that holds the channel's descriptor number.
pub const CHANNEL_VARIABLE: &str = "SSI_IMAGE_FD";
/// Ends the list of files.
const END: &str = "--";

/// Restores the image or executes the program; returns an exit code on failure.
pub fn main(arguments: Vec<OsString>) -> u8 {
    let channel = std::env::var(CHANNEL_VARIABLE).ok().and_then(|number| number.parse().ok());
    match channel.and_then(inherited_descriptor) {
        Some(channel) => {
            let mut channel = File::from(channel);
            let errno = receive(&mut channel).unwrap_or_else(|errno| errno);
            let _ = channel.write_all(&errno.raw_os_error().to_le_bytes());
            255
        }
        None => execute(arguments),
    }
}

/// `ssi-vessel FILE... -- PROGRAM ARGUMENT...`, as `reopen_argv` builds it.
fn execute(arguments: Vec<OsString>) -> u8 {
    let mut words = arguments.into_iter().skip(1);
    let files: Vec<OpenFile> =
        words.by_ref().take_while(|word| word != END).filter_map(|word| file_of(word.as_bytes())).collect();
    reopen_all(&files);
    let (Some(program), Some(name)) = (words.next(), words.next()) else { return 255 };
    let error = Command::new(&program).arg0(name).args(words).exec();
    eprintln!("{}: {error}", program.display());
    if error.kind() == std::io::ErrorKind::NotFound { 127 } else { 126 }
}

/// The arguments with which a task opens `files` before it becomes `program`.
pub fn reopen_argv(files: &[OpenFile], program: Bytes, argv: Vec<Bytes>) -> Vec<Bytes> {
    let word = |file: &OpenFile| {
        [format!("{}:{}:{}:", file.number, file.flags, file.offset).as_bytes(), &file.path].concat().into()
    };
    let start = [NAME.into()].into_iter().chain(files.iter().map(word)).chain([END.into(), program]);
    start.chain(argv).collect()
}

fn file_of(word: &[u8]) -> Option<OpenFile> {
    let mut parts = word.splitn(4, |byte| *byte == b':');
    let mut number = || str::from_utf8(parts.next()?).ok()?.parse::<u64>().ok();
    let (number, flags, offset) = (number()?, number()?, number()?);
    let (number, flags) = (number.try_into().ok()?, flags.try_into().ok()?);
    Some(OpenFile { number, flags, offset, path: parts.next()?.to_vec() })
}

/// Reopens the files under their old descriptor numbers. One that is missing or inaccessible here stays closed.
fn reopen_all(files: &[OpenFile]) {
    for file in files {
        let _ = reopen(file);
    }
}

fn reopen(file: &OpenFile) -> Result<(), Errno> {
    let opened =
        rustix::fs::open(OsStr::from_bytes(&file.path), OFlags::from_bits_retain(file.flags), Mode::empty())?;
    rustix::fs::seek(&opened, SeekFrom::Start(file.offset))?;
    crate::sys::restorer::rename_descriptor(opened, file.number, file.flags)
}

/// Receives an image and becomes it; returns only on failure.
fn receive(channel: &mut File) -> Result<Errno, Errno> {
    let mut length = [0; 4];
    channel.read_exact(&mut length).map_err(of)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > DESCRIPTION_BYTES_MAX {
        return Err(Errno::MSGSIZE);
    }
    let mut description = vec![0; length];
    channel.read_exact(&mut description).map_err(of)?;
    let image = Image::decode(&description[..]).map_err(|_| Errno::PROTO)?;
    let own = own_mappings()?;
    check_compatible(&image, &own)?;
    // The copy's descriptors keep their numbers, so move the channel above them.
    let above = image.files.iter().map(|file| file.number.saturating_add(1)).max().unwrap_or(0).max(3);
    let above = i32::try_from(above).map_err(|_| Errno::BADF)?;
    *channel = File::from(rustix::io::fcntl_dupfd_cloexec(&*channel, above)?);
    reopen_all(&image.files);
    let program = File::open(OsString::from_vec(image.program.clone())).ok();
    let trampoline = Trampoline::find(&image.mappings, &own).ok_or(Errno::NOMEM)?;
    Err(replace(&image, &own, trampoline, channel, program.as_ref()))
}

fn of(error: std::io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap_or(Errno::IO)
}

/// Checks the copy's assumptions: the same vDSO and kernel mappings, and all its processor features.
fn check_compatible(image: &Image, own: &[Mapping]) -> Result<(), Errno> {
    let part = |name: &str, parts: &[Mapping]| parts.iter().find(|part| part.kernel == name).cloned();
    let same_code = image.vdso == own_vdso()?;
    let here = crate::procfs::processor();
    let able = crate::pid_space::instruction_sets::lacking(&image.processor, &here).is_empty();
    let moved = image.mappings.iter().filter(|part| !part.kernel.is_empty());
    let same_parts =
        moved.clone().all(|wanted| part(&wanted.kernel, own).is_some_and(|own| own.length == wanted.length));
    if same_code && able && same_parts { Ok(()) } else { Err(Errno::NOEXEC) }
}

/// The content of this process's vDSO.
pub(crate) fn own_vdso() -> Result<Vec<u8>, Errno> {
    let vdso = own_mappings()?.into_iter().find(|part| part.kernel == "[vdso]");
    Ok(vdso.as_ref().map(crate::sys::restorer::kernel_code).unwrap_or_default())
}

/// This process's mappings, with the kernel-provided ones named.
fn own_mappings() -> Result<Vec<Mapping>, Errno> {
    let maps = std::fs::read_to_string(format!("{}/self/maps", crate::procfs::LOCAL_PROC)).map_err(of)?;
    let part = |line: &str| {
        let (start, rest) = line.split_once('-')?;
        let (end, rest) = rest.split_once(' ')?;
        let (start, end) = (u64::from_str_radix(start, 16).ok()?, u64::from_str_radix(end, 16).ok()?);
        let name = rest.rsplit(' ').next().filter(|name| name.starts_with("[v") && *name != "[vsyscall]");
        Some(Mapping {
            start,
            length: end - start,
            kernel: name.unwrap_or_default().to_owned(),
            ..Mapping::default()
        })
    };
    Ok(maps.lines().filter_map(part).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_travel_as_words() {
        let file = OpenFile { number: 7, flags: 0o2002, offset: 1 << 40, path: b"/ssi/a:b c".to_vec() };
        let words = reopen_argv(std::slice::from_ref(&file), "/bin/cat".into(), vec!["cat".into()]);
        assert_eq!(file_of(&words[1]), Some(file));
        assert_eq!(words[2..], ["--", "/bin/cat", "cat"]);
        assert_eq!(file_of(b"7:x:1:/a"), None);
    }
}
