//! An Ethernet switch between virtual machines, made of Unix datagram sockets. It reaches nothing else.

use std::fs::File;
use std::net::Shutdown;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;

use super::cable::CableEnd;
use super::machine::RunDirectory;
use crate::error::Error;

/// The name of the switch's own socket. A machine's is the last byte of its Ethernet address.
const SWITCH: u8 = 0;
const HEADER_BYTES: usize = 14;
/// A frame that a machine does not take within this time is dropped.
const SEND_TIMEOUT: Duration = Duration::from_millis(20);

/// Forwards frames until it is dropped.
pub struct VirtualSwitch {
    socket: UnixDatagram,
    directory: RunDirectory,
}

impl VirtualSwitch {
    /// A switch with the ports 1 to `ports`.
    pub fn new(ports: u8) -> Result<Self, Error> {
        let directory = RunDirectory::new(&super::cache()?)?;
        let socket = start(directory.path(), ports).map_err(Error::io("start the virtual switch"))?;
        Ok(Self { socket, directory })
    }

    /// The cable in a port.
    pub fn plug(&self, port: u8) -> CableEnd {
        CableEnd { directory: self.directory().to_owned(), own: port, other: SWITCH }
    }

    /// The working directory of the machines' QEMUs, which goes with the switch.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }
}

impl Drop for VirtualSwitch {
    fn drop(&mut self) {
        let _ = self.socket.shutdown(Shutdown::Both);
    }
}

fn start(directory: &Path, ports: u8) -> std::io::Result<UnixDatagram> {
    // A socket's path is limited to 107 bytes.
    let directory = File::open(directory)?;
    let path = move |port: u8| format!("/proc/self/fd/{}/{port}", directory.as_raw_fd());
    let socket = UnixDatagram::bind(path(SWITCH))?;
    let input = socket.try_clone()?;
    // Each port has its own send buffer, so that a machine that does not read cannot use up the others'.
    let outputs = (1..=ports).map(|_| UnixDatagram::unbound()).collect::<Result<Vec<_>, _>>()?;
    outputs.iter().try_for_each(|output| output.set_write_timeout(Some(SEND_TIMEOUT)))?;
    std::thread::spawn(move || {
        let mut frame = vec![0; 1 << 16];
        while let Ok(length @ HEADER_BYTES..) = input.recv(&mut frame) {
            let (is_multicast, to, from) = (frame[0] & 1 == 1, frame[5], frame[11]);
            for (port, output) in (1..=ports).zip(&outputs) {
                if port != from && (is_multicast || port == to) {
                    let _ = output.send_to(&frame[..length], path(port));
                }
            }
        }
    });
    Ok(socket)
}
