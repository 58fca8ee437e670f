//! Inline data: the start of a file, stored with its inode.
//!
//! It can grow until the file gets its first object. From then on its length is the boundary: the bytes before it stay here
//! and the rest is in objects. So data never has to move.

use crate::model::{Error, INLINE_BYTES_MAX, InlineData, Inode, record};
use crate::namespace::{MetadataTransaction, Store};
use crate::rpc::{InlineIo, MetadataResponse};
use rustix::io::Errno;

impl<S: Store> MetadataTransaction<'_, S> {
    fn inline_data(&self, inode: &Inode) -> Result<Vec<u8>, Error> {
        let length = inode.inline().length as usize;
        if length == 0 {
            return Ok(Vec::new());
        }
        let key = record::inline_key(inode.ino);
        let mut data = self.read(&key)?.unwrap_or_default();
        let checksum = data.split_off(length.min(data.len()));
        if checksum != crc_fast::crc32_iscsi(&data).to_le_bytes() {
            let what = format!("checksum mismatch in the inline data of inode {}", inode.ino);
            return Err(Error::Record { key, what });
        }
        Ok(data)
    }

    fn put_inline(&mut self, inode: &mut Inode, mut data: Vec<u8>, time: i64) -> Result<(), Error> {
        let map = inode.objects.as_mut().ok_or(Errno::INVAL)?;
        map.inline = InlineData { length: data.len() as u64, written: time, ..map.inline };
        map.advance(self.now);
        (inode.mtime, inode.ctime) = (time, inode.ctime.max(time));
        self.put(inode);
        if data.is_empty() {
            self.erase(record::inline_key(inode.ino));
        } else {
            data.extend(crc_fast::crc32_iscsi(&data).to_le_bytes());
            self.write(record::inline_key(inode.ino), data);
        }
        Ok(())
    }

    /// Returns the inline bytes in the range.
    pub(crate) fn read_inline(&mut self, read: &InlineIo) -> Result<MetadataResponse, Error> {
        let inode = self.inode(read.ino)?;
        let mut data = self.inline_data(&inode)?;
        data.truncate(read.offset.saturating_add(read.length).min(INLINE_BYTES_MAX) as usize);
        data.drain(..read.offset.min(data.len() as u64) as usize);
        let mut response = Self::response(inode);
        response.reply.data = data;
        Ok(response)
    }

    /// Stores the bytes that fall into the inline data, and returns how many those are. Idempotent.
    pub(crate) fn write_inline(&mut self, write: &InlineIo) -> Result<MetadataResponse, Error> {
        let mut inode = self.inode(write.ino)?;
        let inline = inode.inline();
        let limit = if inline.growable { INLINE_BYTES_MAX } else { inline.length };
        let length = limit.saturating_sub(write.offset).min(write.data.len() as u64);
        if length > 0 {
            let range = write.offset as usize..(write.offset + length) as usize;
            let replaces_all = range.start == 0 && length >= inline.length;
            let mut data = if replaces_all { Vec::new() } else { self.inline_data(&inode)? };
            data.resize(data.len().max(range.end), 0);
            data[range].copy_from_slice(&write.data[..length as usize]);
            self.put_inline(&mut inode, data, if write.time == 0 { self.now } else { write.time })?;
        }
        Ok(MetadataResponse { length, ..Self::response(inode) })
    }

    /// The inline part of a truncate. Idempotent.
    pub(crate) fn resize_inline(&mut self, resize: &InlineIo) -> Result<MetadataResponse, Error> {
        let mut inode = self.inode(resize.ino)?;
        let inline = inode.inline();
        if resize.length < inline.length || inline.fits(resize.length) {
            let mut data = if resize.length == 0 { Vec::new() } else { self.inline_data(&inode)? };
            data.resize(resize.length as usize, 0);
            self.put_inline(&mut inode, data, self.now)?;
        }
        Ok(Self::response(inode))
    }
}
