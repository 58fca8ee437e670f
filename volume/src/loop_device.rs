//! Loop devices that detach themselves at their last close.

use crate::{Error, sys};
use rustix::fs::Dev;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;

/// Other programs may take a free device first.
const ATTEMPTS_MAX: u32 = 64;

/// One use of a loop device.
#[derive(Clone, Copy, PartialEq, prost::Message)]
pub struct LoopDevice {
    #[prost(uint32, tag = "1")]
    number: u32,
    /// The kernel's `diskseq`, which tells this use of the number from later ones.
    #[prost(uint64, tag = "2")]
    sequence: u64,
    /// The major and minor number.
    #[prost(uint64, tag = "3")]
    pub id: Dev,
}

impl LoopDevice {
    /// A device for `backing`. It lasts as long as the returned file, a mount or another open file.
    pub fn attach(backing: &File) -> Result<(LoopDevice, File), Error> {
        let attempt = || {
            let number = sys::free_loop_number(&File::open("/dev/loop-control")?)?;
            let device = LoopDevice { number, ..LoopDevice::default() };
            let file = File::options().read(true).write(true).open(device.path())?;
            sys::configure_loop(&file, backing)?;
            Ok((
                LoopDevice { number, sequence: device.current_sequence()?, id: file.metadata()?.rdev() },
                file,
            ))
        };
        let is_taken = |error: &io::Error| matches!(error.raw_os_error(), Some(libc::EBUSY | libc::ENXIO));
        let result =
            (1..ATTEMPTS_MAX).map(|_| attempt()).find(|result| !result.as_ref().is_err_and(is_taken));
        result.unwrap_or_else(attempt).map_err(Error::NoLoopDevice)
    }

    pub fn path(self) -> String {
        format!("/dev/loop{}", self.number)
    }

    fn current_sequence(self) -> io::Result<u64> {
        let text = std::fs::read_to_string(format!("/sys/block/loop{}/diskseq", self.number))?;
        text.trim().parse().map_err(io::Error::other)
    }

    pub fn is_attached(self) -> bool {
        self.current_sequence().is_ok_and(|sequence| sequence == self.sequence)
    }

    /// `None` if this use has ended.
    pub fn open(self) -> Option<File> {
        self.is_attached().then(|| File::open(self.path()).ok())?.filter(|_| self.is_attached())
    }
}
