//! Passes on `RWF_NOAPPEND`, which the kernel leaves out of a request and only the writer's system call shows.

use bytes::Bytes;
use fuse::{CallReader, Operation, ThreadCall, abi};
use zerocopy::{FromBytes, IntoBytes};

/// Takes `O_APPEND` out of a write, and out of its `message`, if the `thread` that waits for it has declined that.
pub async fn honour_no_append(thread: u32, operation: &mut Operation, message: &mut Bytes) {
    let append = libc::O_APPEND.cast_unsigned();
    let Operation::Write { flags, .. } = operation else { return };
    if *flags & append == 0 || !declines_append(thread).await {
        return;
    }
    *flags &= !append;
    let mut changed = message.to_vec();
    let arguments = &mut changed[size_of::<abi::InHeader>()..];
    if let Ok((write, _)) = abi::WriteIn::read_from_prefix(arguments) {
        let _ = abi::WriteIn { flags: *flags, ..write }.write_to_prefix(arguments);
        *message = changed.into();
    }
}

async fn declines_append(thread: u32) -> bool {
    let mut reader = CallReader::new("/proc".as_ref(), thread);
    let call = match reader.poll() {
        Some(call) => call,
        None => service::task::spawn_blocking(move || reader.wait()).await.unwrap_or(ThreadCall::Unknown),
    };
    call.declines_append(format!("/proc/{thread}").as_ref())
}
