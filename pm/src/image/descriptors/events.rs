//! Reads eventfd, timerfd, signalfd and epoll descriptors from their `fdinfo`, and makes them anew.

use crate::image::process::Process;
use crate::image::tracee::SyscallBatch;
use crate::image::{Error, ErrorContext};
use crate::sys::objects;
use crate::wire::process_image::{DescriptionKind, EventState, Image, Watch};
use base::status::StatusFile;
use rustix::event::{EventfdFlags, epoll, eventfd};
use rustix::io::Errno;
use rustix::time::{self, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};
use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::time::{Duration, UNIX_EPOCH};

const SECOND: u64 = 1_000_000_000;
const CLOCKS: [TimerfdClockId; 3] =
    [TimerfdClockId::Realtime, TimerfdClockId::Monotonic, TimerfdClockId::Boottime];

pub fn kind_of(path: &[u8]) -> Option<DescriptionKind> {
    match path.strip_prefix(b"anon_inode:")? {
        b"[eventfd]" => Some(DescriptionKind::EventCounter),
        b"[timerfd]" => Some(DescriptionKind::Timer),
        b"[signalfd]" => Some(DescriptionKind::Signals),
        b"[eventpoll]" => Some(DescriptionKind::Epoll),
        _ => None,
    }
}

/// For a frozen process.
pub fn capture(
    process: Process,
    number: u32,
    kind: DescriptionKind,
    info: &StatusFile,
) -> Result<EventState, Error> {
    let mut state = EventState::default();
    match kind {
        DescriptionKind::EventCounter => {
            state.value = info.number("eventfd-count", 16);
            let is_semaphore = match info.field("eventfd-semaphore") {
                "" => {
                    probe_semaphore(&process.descriptor(number)?, state.value).context("read an eventfd")?
                }
                flag => flag == "1",
            };
            state.flags = if is_semaphore { EventfdFlags::SEMAPHORE.bits() } else { 0 };
        }
        DescriptionKind::Timer => return capture_timer(process, number),
        DescriptionKind::Signals => state.value = info.number("sigmask", 16),
        _ => {
            state.watches = info.0.lines().filter_map(parse_watch).collect();
            let mut seen = BTreeSet::new();
            let is_open = |watch: &Watch| {
                seen.insert(watch.descriptor) && objects::is_epoll_target(process.0, number, watch.descriptor)
            };
            if !state.watches.iter().all(is_open) {
                return Err(Error::refused("an epoll that watches a closed descriptor"));
            }
        }
    }
    Ok(state)
}

/// Before Linux 6.5 only a read tells the mode. The count is the same afterwards.
fn probe_semaphore(counter: &OwnedFd, count: u64) -> Result<bool, Errno> {
    let add = |value: u64| rustix::io::write(counter, &value.to_ne_bytes());
    let take = || {
        let mut bytes = [0; 8];
        rustix::io::read(counter, &mut bytes).map(|_| u64::from_ne_bytes(bytes))
    };
    let added = 2u64.saturating_sub(count);
    add(added)?;
    let taken = take()?;
    match taken.checked_sub(added) {
        Some(owed) => _ = add(owed)?,
        None => _ = take()?,
    }
    Ok(taken == 1)
}

fn parse_watch(line: &str) -> Option<Watch> {
    let mut values = line.strip_prefix("tfd:")?.split_ascii_whitespace().step_by(2);
    let mut next = |radix| u64::from_str_radix(values.next()?, radix).ok();
    Some(Watch { descriptor: next(10)? as u32, events: next(16)? as u32, data: next(16)? })
}

fn capture_timer(process: Process, number: u32) -> Result<EventState, Error> {
    let read = || {
        // This makes the kernel count the periods that have passed.
        time::timerfd_gettime(process.descriptor(number)?).context("read a timerfd")?;
        let info = StatusFile(process.text(&format!("fdinfo/{number}"))?);
        let [expiry_ns, interval_ns] = ["it_value", "it_interval"].map(|name| {
            let parts = info.field(name).split(['(', ',', ' ', ')']).filter_map(|part| part.parse().ok());
            parts.fold(0u64, |sum, part| sum.saturating_mul(SECOND).saturating_add(part))
        });
        let (flags, clock) = (info.number("settime flags", 8) as u32, info.number("clockid", 10) as u32);
        Ok::<_, Error>(EventState {
            value: info.number("ticks", 10),
            flags,
            clock,
            expiry_ns,
            interval_ns,
            watches: Vec::new(),
        })
    };
    let mut timer = read()?;
    if timer.expiry_ns == 0 && timer.value == 0 {
        // A timer that is due looks disarmed until its interrupt has run.
        crate::image::pause(Duration::from_millis(1));
        timer = read()?;
    }
    if timer.expiry_ns == 0 && timer.value > 0 {
        timer.expiry_ns = timer.interval_ns;
    }
    // Only the time of day means the same on the target.
    match timer.clock == TimerfdClockId::Realtime as u32
        && timer.flags & TimerfdTimerFlags::ABSTIME.bits() != 0
        && timer.expiry_ns != 0
    {
        true => {
            timer.expiry_ns =
                timer.expiry_ns.saturating_add(UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64)
        }
        false => timer.flags = 0,
    }
    Ok(timer)
}

/// An epoll is empty until [`add_watches`].
pub fn create(kind: DescriptionKind, state: &EventState) -> Result<OwnedFd, Errno> {
    match kind {
        DescriptionKind::EventCounter => {
            let counter = eventfd(0, EventfdFlags::from_bits_retain(state.flags))?;
            rustix::io::write(&counter, &state.value.to_ne_bytes()).map(|_| counter)
        }
        DescriptionKind::Timer => {
            let clock =
                CLOCKS.into_iter().find(|clock| *clock as u32 == state.clock).ok_or(Errno::OPNOTSUPP)?;
            let timer = time::timerfd_create(clock, TimerfdFlags::empty())?;
            let [it_value, it_interval] = [state.expiry_ns, state.interval_ns]
                .map(|ns| Timespec { tv_sec: (ns / SECOND) as _, tv_nsec: (ns % SECOND) as _ });
            time::timerfd_settime(
                &timer,
                TimerfdTimerFlags::from_bits_retain(state.flags),
                &Itimerspec { it_value, it_interval },
            )?;
            if state.value > 0 {
                objects::set_timer_ticks(&timer, state.value)?;
            }
            Ok(timer)
        }
        DescriptionKind::Signals => objects::signalfd(state.value),
        _ => epoll::create(epoll::CreateFlags::empty()),
    }
}

/// The process adds them itself, since a watch belongs to a descriptor's number, and that of a signalfd to the caller.
pub fn add_watches(calls: &mut SyscallBatch, image: &Image) {
    for (number, description) in image.numbered_descriptions() {
        for watch in description.event.iter().flat_map(|state| &state.watches) {
            let event = calls.bytes(&[&watch.events.to_ne_bytes()[..], &watch.data.to_ne_bytes()].concat());
            let arguments = [number.into(), libc::EPOLL_CTL_ADD as u64, watch.descriptor.into(), event];
            calls.must("restore an epoll", libc::SYS_epoll_ctl, &arguments);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::fd::AsRawFd;

    #[test]
    fn probing_an_eventfd_finds_its_mode_and_keeps_its_count() {
        for (count, flags) in
            (0..4).flat_map(|count| [(count, EventfdFlags::SEMAPHORE), (count, EventfdFlags::empty())])
        {
            let counter = eventfd(count, flags).unwrap();
            assert_eq!(probe_semaphore(&counter, count.into()), Ok(!flags.is_empty()));
            let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", counter.as_raw_fd())).unwrap();
            assert_eq!(StatusFile(info).number("eventfd-count", 16), count.into());
        }
    }

    #[test]
    fn any_watch_is_read_as_the_kernel_prints_it() {
        let mut prng = base::Prng::new(45);
        for _ in 0..500 {
            let [descriptor, events, data] =
                [31, 32, 64].map(|bits| prng.below(u64::MAX >> (64 - bits)) >> prng.below(bits));
            let line =
                format!("tfd: {descriptor:8} events: {events:8x} data: {data:16x}  pos:0 ino:61af sdev:7");
            assert_eq!(
                parse_watch(&line),
                Some(Watch { descriptor: descriptor as u32, events: events as u32, data })
            );
            assert_eq!(parse_watch(&line[..prng.below(36) as usize]), None);
        }
    }
}
