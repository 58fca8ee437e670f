//! From a request to its operation. The server runs this on its store, and a client on the records that it has cached.

use crate::error::Error;
use crate::mds::change::Change;
use crate::mds::record::{self, Inode};
use crate::mds::store::Store;
use crate::rpc::{MetadataCall, MetadataResponse};
use crate::wire::{MetaReply, MetaRequest, MetaVerb};
use rustix::io::Errno;

impl<S: Store> Change<'_, S> {
    pub(crate) fn execute(&mut self, call: &MetadataCall) -> Result<MetadataResponse, Error> {
        if let Some(request) = call.request() {
            (self.uid, self.gid) = (request.uid, request.gid);
        }
        let reply = match call {
            MetadataCall::Namespace(MetaRequest { verb: Some(MetaVerb::Getattr(ino)), .. }) => {
                return self.inode(*ino).map(Self::response);
            }
            MetadataCall::Namespace(MetaRequest { verb: Some(MetaVerb::Readdir(readdir)), .. }) => {
                let names = self.directory(readdir.ino)?.names_version();
                return Ok(MetadataResponse { names, ..self.readdir(readdir)?.into() });
            }
            MetadataCall::Namespace(request) => self.execute_verb(request.verb.as_ref().ok_or(Errno::NOSYS)?),
            MetadataCall::Make(make) => self.make(make),
            MetadataCall::OpenForWriting(handle) => self.open(handle, true),
            MetadataCall::Close(handle) => self.close(handle),
            MetadataCall::Assign(object) => self.assign(object.ino, object.stripe),
            MetadataCall::SetTimes(times) => self.set_times(times),
            MetadataCall::SyncFile(ino) => self.getattr(*ino),
            MetadataCall::ReadInline(read) => return self.read_inline(read),
            MetadataCall::WriteInline(write) => return self.write_inline(write),
            MetadataCall::ResizeInline(resize) => return self.resize_inline(resize),
            MetadataCall::SetCopies(set) => self.set_copies(set),
            MetadataCall::Substitute(substitute) => self.substitute(substitute),
            _ => Err(Errno::NOSYS.into()),
        };
        self.respond(reply?)
    }

    fn execute_verb(&mut self, verb: &MetaVerb) -> Result<MetaReply, Error> {
        match verb {
            MetaVerb::Lookup(place) => self.lookup(place),
            MetaVerb::Getattr(ino) => self.getattr(*ino),
            MetaVerb::Setattr(setattr) => self.setattr(setattr),
            MetaVerb::Readlink(ino) => self.readlink(*ino),
            MetaVerb::Create(create) => self.create(create),
            MetaVerb::Unlink(place) => self.unlink(place),
            MetaVerb::Rmdir(place) => self.rmdir(place),
            MetaVerb::Rename(rename) => self.rename(rename),
            MetaVerb::Link(link) => self.link(link),
            MetaVerb::Open(handle) => self.open(handle, false),
            MetaVerb::Release(handle) => self.release(handle),
            MetaVerb::Readdir(readdir) => self.readdir(readdir),
            MetaVerb::Setxattr(setxattr) => self.setxattr(setxattr),
            MetaVerb::Getxattr(place) => self.getxattr(place),
            MetaVerb::Listxattr(ino) => self.listxattr(*ino),
            MetaVerb::Removexattr(place) => self.removexattr(place),
            MetaVerb::Sync(()) => Ok(MetaReply::default()),
            MetaVerb::SetPattern(set) => self.set_pattern(set),
            MetaVerb::Statfs(()) => self.statfs(),
        }
    }

    /// Adds the object map to a reply about a regular file. A stored reply is brought up to date, to match it.
    pub(crate) fn respond(&self, reply: MetaReply) -> Result<MetadataResponse, Error> {
        let Some(attr) = reply.layout.as_ref().and(reply.attr.as_ref()) else { return Ok(reply.into()) };
        Ok(self.record(&record::inode_key(attr.ino))?.map_or_else(|| reply.into(), Self::response))
    }

    pub(crate) fn response(inode: Inode) -> MetadataResponse {
        MetadataResponse {
            reply: Self::reply(&inode),
            names: inode.names_version(),
            copies: inode.copies,
            tree: inode.tree,
            may_have_xattrs: !inode.never_had_xattrs,
            objects: inode.objects,
            ..MetadataResponse::default()
        }
    }
}
