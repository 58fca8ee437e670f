//! Maui's WIKI resource-manager protocol. Maui connects, sends one request and reads one reply.

mod commands;
mod frame;
mod offers;
mod records;
mod session;
pub(crate) mod tasks;
#[cfg(test)]
mod tests;

#[cfg(fuzzing)]
pub use commands::fuzz;

use launcher::peer::tcp_peer_uid;
use parking_lot::Mutex;
use service::local::is_administrator;
use session::Session;
use std::io::{Read, Write};
use std::net::{IpAddr, Shutdown, TcpListener, TcpStream};
use std::time::Duration;

/// Connections served at once.
const THREADS: usize = 4;
const IO_TIMEOUT: Duration = Duration::from_secs(10);

/// The WIKI server's settings: who may connect as the scheduler, and to which cluster.
pub struct Server {
    /// The sockets of the node through which the queue is reached.
    pub place: admin::SocketPaths,
    /// The key that Maui was built with. With one, every request needs a checksum.
    pub key: Option<u32>,
    /// A local user who may connect, besides root and ourselves.
    pub user: Option<u32>,
    /// Other machines that may connect, with all their users.
    pub trusted: Vec<IpAddr>,
    /// Looks a user's name up.
    pub user_name: fn(u32) -> Option<String>,
    /// Looks a group's name up.
    pub group_name: fn(u32) -> Option<String>,
}

impl Server {
    /// Serves for ever, and logs refusals to stderr.
    pub fn run(&self, listener: &TcpListener) {
        let session = Mutex::default();
        std::thread::scope(|scope| {
            for _ in 0..THREADS {
                scope.spawn(|| {
                    for stream in listener.incoming() {
                        if let Err(error) = stream.and_then(|stream| self.serve(&stream, &session)) {
                            log(&error);
                        }
                    }
                });
            }
        });
    }

    fn admits(&self, stream: &TcpStream) -> bool {
        match tcp_peer_uid(stream) {
            Some(uid) => is_administrator(uid) || self.user == Some(uid),
            None => stream
                .peer_addr()
                .map(|peer| peer.ip().to_canonical())
                .is_ok_and(|ip| !ip.is_loopback() && self.trusted.contains(&ip)),
        }
    }

    fn serve(&self, mut stream: &TcpStream, session: &Mutex<Session>) -> std::io::Result<()> {
        stream.set_read_timeout(Some(IO_TIMEOUT))?;
        stream.set_write_timeout(Some(IO_TIMEOUT))?;
        let request = if self.admits(stream) {
            frame::read(stream, self.key).map_err(commands::Error::from)
        } else {
            Err(commands::Error::NotPermitted)
        };
        let reply = request
            .and_then(|request| commands::execute(self, &mut session.lock(), &request))
            .unwrap_or_else(|error| {
                log(&error);
                format!("SC=-1 RESPONSE={error}")
            });
        stream.write_all(frame::encode(&reply, self.key, crate::now()).as_bytes())?;
        // Closing with a refused request unread would reset the connection before the reply is seen.
        let _ = stream.shutdown(Shutdown::Write);
        stream.set_read_timeout(Some(Duration::from_millis(50)))?;
        let _ = stream.read(&mut [0; 4_096]);
        Ok(())
    }
}

fn log(error: &dyn std::error::Error) {
    let _ = writeln!(std::io::stderr(), "ssi wikid: {error}");
}
