//! The machine's watchdog device: opening, feeding and disarming it.
//!
//! Membership's `WatchdogFeeder` makes the decisions; this module holds the descriptor, in the supervisor. Opening the device arms it,
//! and only writing `V` just before closing disarms it. So if the supervisor dies, another must start in time, or the machine is
//! reset.
//!
//! Invariant: the device is written only to carry out the feeder's effects.

use crate::Error;
use crate::sys;
use base::Time;
use membership::fencing::WatchdogFeeder;
use membership::fencing::feeder::{Effect, Event};
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Any byte except the magic character is a keepalive.
const KEEPALIVE: &[u8] = b".";
/// The magic character, which makes the next close disarm the device.
const MAGIC: &[u8] = b"V";

/// An open watchdog device.
#[derive(Debug)]
pub struct Watchdog {
    path: PathBuf,
    device: Option<File>,
    timeout: Duration,
    gap: Duration,
    feeder: WatchdogFeeder,
    reliable: bool,
    /// The last write failed, and the error has been logged.
    failing: bool,
}

/// Whether the driver refuses to be disarmed.
fn has_nowayout(device: &Path) -> bool {
    let device = device.canonicalize().unwrap_or_default();
    let Ok(name) = device.strip_prefix("/dev") else { return false };
    let name = if name == Path::new("watchdog") { Path::new("watchdog0") } else { name };
    std::fs::read(Path::new("/sys/class/watchdog").join(name).join("nowayout"))
        .is_ok_and(|flag| flag == b"1\n")
}

impl Watchdog {
    /// Opens and thereby arms the device, and requests a timeout. `gap` is the grace period without a lease. Returns `None`, with
    /// a log line, if the device does not exist.
    ///
    /// # Errors
    /// [`Error::File`]: it exists but cannot be opened (in use, or no permission).
    pub fn open(path: &Path, wanted: Duration, gap: Duration) -> Result<Option<Watchdog>, Error> {
        let device = match OpenOptions::new().write(true).open(path) {
            Ok(device) => device,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                tracing::info!(device = %path.display(), "no watchdog device: a node that hangs is not reset");
                return Ok(None);
            }
            Err(source) => return Err(Error::File { path: path.into(), source }),
        };
        let seconds = i32::try_from(wanted.as_secs().max(1)).unwrap_or(i32::MAX);
        let granted = sys::set_watchdog_timeout(&device, seconds).or_else(|_| sys::watchdog_timeout(&device));
        let unstoppable = has_nowayout(path);
        if unstoppable {
            tracing::warn!(device = %path.display(), "the watchdog has nowayout set: stopping the node will reset the machine");
        }
        let reliable = granted.is_ok() && (unstoppable || sys::watchdog_has_magic_close(&device));
        if !reliable {
            tracing::warn!(
                device = %path.display(),
                "the driver does not confirm its timeout and Magic Close: this watchdog counts for FENCED only with assume_reliable = true"
            );
        }
        let timeout = match granted {
            Ok(granted) => Duration::from_secs(u64::try_from(granted).unwrap_or(1).max(1)),
            Err(error) => {
                tracing::warn!(device = %path.display(), %error, "the watchdog device does not report its timeout");
                wanted
            }
        };
        tracing::info!(device = %path.display(), ?timeout, "the watchdog device is armed");
        let feeder = WatchdogFeeder::new(timeout, gap);
        Ok(Some(Watchdog {
            path: path.into(),
            device: Some(device),
            timeout,
            gap,
            feeder,
            reliable,
            failing: false,
        }))
    }

    /// Whether the driver confirms its timeout, and that it keeps running if the supervisor dies.
    pub fn is_reliable(&self) -> bool {
        self.reliable
    }

    /// The time without a keepalive after which the machine is reset.
    pub fn timeout(&self) -> Duration {
        self.timeout
    }

    /// The longest time after lease expiry during which the node can still access shared resources.
    pub fn harmless_after(&self) -> Duration {
        WatchdogFeeder::harmless_after(self.timeout, self.gap)
    }

    /// True while keepalives are withheld: the node's processes must be killed now.
    pub fn is_starving(&self) -> bool {
        self.feeder.is_starving()
    }

    /// The deadline for the next [`Event::Tick`].
    pub fn due(&self, now: Time) -> Option<Time> {
        self.feeder.due(now)
    }

    /// Passes an event to the feeder, and sends a keepalive or disarms the device as it decides.
    pub fn handle(&mut self, now: Time, event: Event) {
        let mut effects = Vec::new();
        self.feeder.handle(now, event, &mut effects);
        for effect in effects {
            match effect {
                Effect::Feed => self.write(KEEPALIVE),
                Effect::Disarm => {
                    self.write(MAGIC);
                    self.device = None;
                }
                Effect::Starve => tracing::error!(
                    device = %self.path.display(),
                    "this node's lease has expired: the watchdog resets the machine in {:?} unless its processes exit first",
                    self.timeout
                ),
            }
        }
    }

    fn write(&mut self, bytes: &[u8]) {
        let Some(device) = &mut self.device else { return };
        let written = device.write_all(bytes);
        if let Err(error) = &written
            && !self.failing
        {
            tracing::error!(device = %self.path.display(), %error, "cannot write to the watchdog device");
        }
        self.failing = written.is_err();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const S: Duration = Duration::from_secs(1);

    fn at(seconds: u32) -> Time {
        Time(1) + S * seconds
    }

    #[test]
    fn a_device_is_fed_while_there_is_a_lease_and_stood_down_in_the_end() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("watchdog");
        std::fs::write(&path, "").unwrap();
        let mut watchdog = Watchdog::open(&path, S * 8, Duration::ZERO).unwrap().unwrap();
        assert_eq!(watchdog.timeout(), S * 8, "a file grants nothing: what was wanted holds");
        let fed = || std::fs::read_to_string(&path).unwrap();
        watchdog.handle(at(0), Event::Lease(at(3)));
        watchdog.handle(at(1), Event::Tick);
        watchdog.handle(at(2), Event::Tick);
        assert_eq!(fed(), "..");
        watchdog.handle(at(4), Event::Tick);
        watchdog.handle(at(60), Event::Tick);
        assert_eq!(fed(), "..", "its lease is over");
        watchdog.handle(at(61), Event::Ended);
        watchdog.handle(at(62), Event::Stop);
        watchdog.handle(at(70), Event::Tick);
        assert_eq!(fed(), "...V");
    }

    #[test]
    fn a_daemon_that_dies_does_not_stand_it_down() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("watchdog");
        std::fs::write(&path, "").unwrap();
        let mut watchdog = Watchdog::open(&path, S * 8, Duration::ZERO).unwrap().unwrap();
        watchdog.handle(at(0), Event::Tick);
        drop(watchdog);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), ".");
    }

    #[test]
    fn a_machine_without_one_goes_on_and_one_that_cannot_be_opened_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        assert!(Watchdog::open(&dir.path().join("none"), S, S).unwrap().is_none());
        assert!(matches!(Watchdog::open(dir.path(), S, S), Err(Error::File { .. })));
    }

    #[test]
    fn a_device_that_cannot_be_fed_does_not_stop_the_daemon() {
        // Every write to this device fails with ENOSPC.
        let full = Path::new("/dev/full");
        let mut watchdog = Watchdog::open(full, S * 4, S).unwrap().unwrap();
        watchdog.handle(at(0), Event::Tick);
        assert!(watchdog.failing);
        watchdog.handle(at(9), Event::Stop);
    }
}
