//! Passes a writer's `RWF_NOAPPEND` on to the owner.

use bytes::Bytes;
use fuse::{CallReader, Errno, Operation, ThreadCall, abi};
use zerocopy::{FromBytes, IntoBytes};

/// Takes `O_APPEND` out of a write, and out of its `message`, if the `thread` that waits for it has declined that.
pub async fn honour_no_append(
    thread: u32,
    operation: &mut Operation,
    message: &mut Bytes,
) -> Result<(), Errno> {
    let append = libc::O_APPEND.cast_unsigned();
    let Operation::Write { flags, .. } = operation else { return Ok(()) };
    if *flags & append == 0 {
        return Ok(());
    }
    let mut reader = CallReader::new("/proc".as_ref(), thread);
    let call = match reader.poll() {
        Some(call) => call,
        None => service::task::spawn_blocking(move || reader.wait()).await.unwrap_or(ThreadCall::Unknown),
    };
    if fuse::declines_append(flags.cast_signed(), format!("/proc/{thread}").as_ref(), call)? {
        *flags &= !append;
        let mut changed = message.to_vec();
        let arguments = &mut changed[size_of::<abi::InHeader>()..];
        let (write, _) = abi::WriteIn::read_from_prefix(arguments).map_err(|_| Errno::IO)?;
        abi::WriteIn { flags: *flags, ..write }.write_to_prefix(arguments).map_err(|_| Errno::IO)?;
        *message = changed.into();
    }
    Ok(())
}
