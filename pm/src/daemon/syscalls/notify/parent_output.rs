//! Keeps a moved parent's signal to a child behind the output that it has written before.

use crate::daemon::RuntimeState;
use crate::procfs::stat::{PARENT, StatFields};
use crate::wire::loans::{Action, Answer, ObjectId, Order};
use crate::wire::{Signal, loans};
use std::os::fd::AsRawFd;
use tokio::io::Interest;
use tokio::net::UnixStream;

/// Waits some seconds for that output. True if it is still on its way.
pub(super) async fn is_pending(shared: &RuntimeState, signal: &Signal) -> bool {
    let child = signal.target.unsigned_abs();
    if [0, libc::SIGKILL].contains(&signal.number.cast_signed()) || !shared.routes().is_kin(child) {
        return false;
    }
    let flush = async {
        let procfs = format!("/proc/self/fd/{}", shared.procfs.as_ref()?.as_raw_fd());
        let stat = std::fs::read(format!("{procfs}/{child}/stat")).ok()?;
        StatFields::parse(&stat)?.number(PARENT).filter(|parent| *parent == i64::from(signal.sender))?;
        let path = format!("{procfs}/1/root{}/{}", loans::SOCKET_DIRECTORY, loans::SOCKET);
        let socket = UnixStream::connect(path).await.ok()?;
        let order =
            Order { action: Action::Flush.into(), object: ObjectId::process(child), ..Order::default() };
        loans::send(&socket, &order, &[]).ok()?;
        socket.async_io(Interest::READABLE, || loans::receive::<Answer>(&socket)).await.ok()
    };
    flush.await.is_some_and(|(answer, _)| answer.errno == libc::ETIMEDOUT)
}
