//! An Ethernet cable between two virtual machines: a pair of Unix datagram sockets, which reaches nothing else.

use std::path::PathBuf;

use super::machine::RunDirectory;
use crate::error::Error;

/// The directory of the sockets, removed on drop.
pub struct VirtualCable(RunDirectory);

/// One end of a cable. The guest sees it as `eth0`, down and without an address.
#[derive(Clone)]
pub struct CableEnd {
    /// QEMU runs here, because a socket's path is limited to 107 bytes.
    pub(super) directory: PathBuf,
    pub(super) own: u8,
    pub(super) other: u8,
}

impl VirtualCable {
    /// Creates the directory for the sockets.
    pub fn new() -> Result<Self, Error> {
        RunDirectory::new(&super::cache()?).map(Self)
    }

    /// The cable's two ends.
    pub fn plugs(&self) -> [CableEnd; 2] {
        [(1, 2), (2, 1)].map(|(own, other)| CableEnd { directory: self.0.path().to_owned(), own, other })
    }
}

impl CableEnd {
    /// Arguments for QEMU 7.2 or newer.
    pub(super) fn arguments(&self) -> [String; 4] {
        let Self { own, other, .. } = self;
        [
            "-netdev".to_owned(),
            format!("dgram,id=cable,local.type=unix,local.path={own},remote.type=unix,remote.path={other}"),
            "-device".to_owned(),
            format!("virtio-net-pci,netdev=cable,romfile=,mac=02:00:00:00:79:{own:02}"),
        ]
    }
}
