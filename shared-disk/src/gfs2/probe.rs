//! Finds out whether the kernel lets us create lockspaces.
//!
//! Once a program such as dlm_controld has opened `/dev/dlm-monitor`, the kernel refuses every lockspace with EUNATCH
//! while that device is closed. No file shows that state, so we ask for a lockspace, which the controller then refuses.

use crate::error::Error;
use crate::prerequisites::program;
use std::process::Stdio;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

/// The controller refuses this name, because its prefix belongs to LVM.
pub const LOCKSPACE: &str = "lvm_ssi-probe";
/// From linux/dlm_device.h: the interface's version, `DLM_USER_CREATE_LOCKSPACE`, and the layout of the request.
const VERSION: [u32; 3] = [6, 0, 0];
const CREATE_LOCKSPACE: u8 = 4;
const NAME_OFFSET: usize = 24;
const REQUEST_BYTES: usize = 128;
/// The C library's text for EUNATCH.
const NOT_ATTACHED: &str = "Protocol driver not attached";

/// Fails if mounts would. The controller must run meanwhile.
pub async fn check() -> Result<(), Error> {
    if !super::kernel::lockspaces()?.is_empty() {
        return Ok(());
    }
    let mut request = VERSION.map(u32::to_ne_bytes).concat();
    request.extend([CREATE_LOCKSPACE, u8::from(cfg!(target_pointer_width = "64"))]);
    request.resize(NAME_OFFSET, 0);
    request.extend(LOCKSPACE.bytes());
    request.resize(REQUEST_BYTES, 0);
    // The write waits for the controller and cannot be killed, so it must not be a thread of this daemon.
    let mut dd = Command::new(program("dd")?);
    dd.args(["of=/dev/dlm-control", "conv=nocreat,notrunc", "status=none"]).env("LC_ALL", "C");
    let mut child = dd.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    // If dd has ended already, its message says why.
    let _ = child.stdin.take().expect("it is piped").write_all(&request).await;
    if !String::from_utf8_lossy(&child.wait_with_output().await?.stderr).contains(NOT_ATTACHED) {
        return Ok(());
    }
    Err(Error::Refused(
        "the kernel refuses all mounts, because dlm_controld has run since the module dlm was loaded; reboot, or run \
         `ssi gfs2 disable`, `modprobe -r gfs2 dlm` and `ssi gfs2 enable`"
            .into(),
    ))
}
