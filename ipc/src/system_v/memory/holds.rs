//! In the host's forwarder: keeps the anchors of removed segments attached, so that they last as long as the segments are in use.

use crate::blocking::on_thread;
use crate::peer::Event;
use crate::system_v::kernel::{self, Attachment};
use forwarder::NodeView;
use parking_lot::Mutex;
use rustix::io::Result;
use std::collections::HashMap;

#[derive(Default)]
pub struct Holds(Mutex<HashMap<i32, Attachment>>);

impl Holds {
    pub async fn hold(&self, view: NodeView, id: i32) -> Result<()> {
        let attach = move || kernel::enter(view).and_then(|()| Attachment::new(id, libc::SHM_RDONLY));
        let attachment = on_thread(&Event::default(), attach).await?;
        self.0.lock().insert(id, attachment);
        Ok(())
    }

    pub fn release(&self, id: i32) {
        self.0.lock().remove(&id);
    }
}
