//! Reads that show the store a voucher from the file's cache lock, so that it need not ask the leader.

use super::Client;
use super::file::{File, ObjectIo, ServedReply};
use crate::model::Error;
use crate::rpc::{CopyVoucher, ObjectRequest};

impl Client {
    /// As [`Client::call_object`], for a read.
    pub(super) async fn call_to_read(&self, file: &File, io: ObjectIo<'_>) -> Result<ServedReply, Error> {
        let held = || {
            let cache = self.cache().filter(|cache| io.skip == 0 && !file.map.stale && cache.is_serving())?;
            let state = cache.state();
            let entry = state.records.cached(file.attr.ino)?;
            let version = entry.voucher.filter(|voucher| voucher.map_version == file.map.version)?.version;
            let length = file.map.get(io.request.object.stripe)?.stat.length;
            Some((entry.generation, CopyVoucher { version, length }))
        };
        if let Some(before) = held() {
            let request = ObjectRequest { voucher: Some(before.1), ..io.request.clone() };
            let vouched = ObjectIo { request, ..io.clone() };
            let reply = self.call_object(file, vouched).await?;
            // A read-ahead does not keep the lock.
            if held() == Some(before) {
                return Ok(reply);
            }
        }
        self.call_object(file, io).await
    }
}
