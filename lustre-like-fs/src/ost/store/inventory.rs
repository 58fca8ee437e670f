//! Lists a store's objects and sets unknown ones aside, after the metadata has been restored from a dump.

use super::{Store, TREES};
use crate::model::{ObjectId, ObjectRef};
use crate::ost::ObjectError;
use crate::ost::volume::Volume;
use crate::ost::watchdog::SyscallKind;

const ORPHANS: &str = "orphans";

fn parse(name: &str) -> Option<ObjectRef> {
    let (ino, stripe) = name.split_once('.')?;
    Some(ObjectId { ino: u64::from_str_radix(ino, 16).ok()?, stripe: stripe.parse().ok()? }.into())
}

impl Store {
    /// The objects whose inode numbers have this low byte.
    pub(in crate::ost) async fn inventory(&self, part: u8) -> Result<Vec<ObjectRef>, ObjectError> {
        let volume = self.volume.clone();
        let names = self
            .disk
            .run_as(SyscallKind::Long, move || Ok(volume.list(&format!("{}/{part:02x}", TREES[1]))?))
            .await?;
        Ok(names.iter().filter_map(|name| parse(name)).collect())
    }

    /// Keeps the object's data for the operator, where no file that gets the same stripe later can find it.
    pub(in crate::ost) async fn set_aside(&self, object: ObjectRef) -> Result<(), ObjectError> {
        let set_aside = |volume: &dyn Volume, [checksums, data]: &[String; 2]| {
            volume.remove(checksums).and_then(|()| volume.move_into(data, ORPHANS))
        };
        self.with_closed(object.into(), set_aside).await
    }
}
