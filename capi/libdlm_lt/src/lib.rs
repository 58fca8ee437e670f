//! `libdlm_lt.so.3`: the functions of Debian's `<libdlm.h>` for programs without threads, on the node's lock manager.
//!
//! ```text
//!  C program --- dlm_lock, ... --> lock.rs, space_calls.rs --> OpenLockspace (space.rs) --- dlm::client --> lock manager
//!            <-- AST, BAST ------- deliver.rs <--------------- dispatch.rs <-- notice socket = dlm_get_fd
//! ```
//!
//! Only the ABI is shared with Debian's library: names, constants, layouts and observable behaviour. `libdlm.so.3` has these
//! functions too, plus those that need threads.
//!
//! Invariants: `sb_lkid` is set before the AST is called. `sb_status` is EINPROG from the call until just before its AST. ASTs
//! and BASTs run with no internal mutex held, so they may call any function.
//!
//! Differences from Debian's: the `_wait` functions also work without a callback thread, by dispatching themselves; `parent`
//! works; locks survive a daemon restart, and if the daemon does not return, pending calls complete with ENOTCONN.
//!
//! The entry points are the header's functions. This takes a lock and releases it:
//!
//! ```c
//! struct dlm_lksb lksb = {0};
//! dlm_lock_wait(LKM_EXMODE, &lksb, 0, "name", 4, 0, NULL, NULL, NULL);
//! dlm_unlock_wait(lksb.sb_lkid, 0, &lksb);
//! ```

mod compat;
mod deliver;
mod dispatch;
mod errno;
mod flags;
mod lksb;
mod lock;
mod lvm;
mod registry;
mod space;
mod space_calls;
mod wait_result;

#[doc(hidden)]
pub use compat::Space;
pub use errno::{fail, set as set_errno};
pub use lksb::Lksb;
pub use lock::{dlm_lock_wait, dlm_unlock_wait};
pub use registry::{default_space, find, open_default, take_default};
pub use space::{Handle, OpenLockspace};
pub use wait_result::set_threaded;
