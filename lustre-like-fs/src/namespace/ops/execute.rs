//! From a request to its operation. The server runs this on its store, and a client on the records that it has cached.

use crate::model::{Error, Inode};
use crate::namespace::{MetadataTransaction, Store};
use crate::rpc::{MetaReply, MetaRequest, MetadataCall, MetadataResponse, NamespaceOp};
use rustix::io::Errno;

impl<S: Store> MetadataTransaction<'_, S> {
    pub(crate) fn execute(&mut self, call: &MetadataCall) -> Result<MetadataResponse, Error> {
        if let Some(request) = call.request() {
            (self.uid, self.gid) = (request.uid, request.gid);
        }
        let reply = match call {
            MetadataCall::Namespace(MetaRequest { verb: Some(NamespaceOp::Getattr(ino)), .. }) => {
                return self.inode(*ino).map(Self::response);
            }
            MetadataCall::Namespace(MetaRequest { verb: Some(NamespaceOp::Readdir(readdir)), .. }) => {
                let names = self.directory(readdir.ino)?.names_version();
                return Ok(MetadataResponse { names, ..self.readdir(readdir)?.into() });
            }
            MetadataCall::Namespace(MetaRequest { verb: Some(NamespaceOp::Lookup(place)), .. }) => {
                let inode = self.inode_at(place)?;
                return Ok(if inode.layout.is_some() {
                    Self::response(inode)
                } else {
                    Self::reply(&inode).into()
                });
            }
            MetadataCall::Namespace(request) => self.execute_verb(request.verb.as_ref().ok_or(Errno::NOSYS)?),
            MetadataCall::Make(make) if make.is_spare => self.create_spare(),
            MetadataCall::Make(make) => self.make(make),
            MetadataCall::OpenForWriting(handle) => self.open(handle, true),
            MetadataCall::Close(handle) => self.close(handle),
            MetadataCall::Assign(object) => self.assign(object.ino, object.stripe),
            MetadataCall::SetTimes(times) => self.set_times(times),
            MetadataCall::SyncFile(ino) => self.getattr(*ino),
            MetadataCall::ReadInline(read) => return self.read_inline(read),
            MetadataCall::WriteInline(write) => return self.write_inline(write),
            MetadataCall::ResizeInline(resize) => return self.resize_inline(resize),
            MetadataCall::WillWrite(write) => self.will_write(write),
            MetadataCall::SetHost(set) => self.set_host(set),
            MetadataCall::SetCopies(set) => self.set_copies(set),
            MetadataCall::Substitute(substitute) => self.substitute(substitute),
            _ => Err(Errno::NOSYS.into()),
        };
        self.respond(reply?)
    }

    fn execute_verb(&mut self, verb: &NamespaceOp) -> Result<MetaReply, Error> {
        match verb {
            NamespaceOp::Lookup(place) => self.lookup(place),
            NamespaceOp::Getattr(ino) => self.getattr(*ino),
            NamespaceOp::Setattr(setattr) => self.setattr(setattr),
            NamespaceOp::Readlink(ino) => self.readlink(*ino),
            NamespaceOp::Create(create) => self.create(create, None),
            NamespaceOp::Unlink(place) => self.remove(place, false),
            NamespaceOp::Rmdir(place) => self.remove(place, true),
            NamespaceOp::Rename(rename) => self.rename(rename),
            NamespaceOp::Link(link) => self.link(link),
            NamespaceOp::Open(handle) => self.open(handle, false),
            NamespaceOp::Release(handle) => self.release(handle),
            NamespaceOp::Readdir(readdir) => self.readdir(readdir),
            NamespaceOp::Setxattr(setxattr) => self.setxattr(setxattr),
            NamespaceOp::Getxattr(place) => self.getxattr(place),
            NamespaceOp::Listxattr(ino) => self.listxattr(*ino),
            NamespaceOp::Removexattr(place) => self.removexattr(place),
            NamespaceOp::Sync(()) => Ok(MetaReply::default()),
            NamespaceOp::SetPattern(set) => self.set_pattern(set),
            NamespaceOp::Statfs(()) => self.statfs(),
        }
    }

    /// Adds the object map to a reply about a regular file. A stored reply is brought up to date, to match it.
    pub(crate) fn respond(&self, reply: MetaReply) -> Result<MetadataResponse, Error> {
        let Some(attr) = reply.layout.as_ref().and(reply.attr.as_ref()) else { return Ok(reply.into()) };
        Ok(self.stored_inode(attr.ino)?.map_or_else(|| reply.into(), Self::response))
    }

    pub(crate) fn response(inode: Inode) -> MetadataResponse {
        MetadataResponse {
            reply: Self::reply(&inode),
            names: inode.names_version(),
            undo_summary: inode.undo_summary(),
            copies: inode.copies,
            tree: inode.tree,
            has_snapshots: inode.has_snapshots,
            may_have_xattrs: !inode.never_had_xattrs,
            objects: inode.objects,
            ..MetadataResponse::default()
        }
    }
}
