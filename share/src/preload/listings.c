/* Keeps a listing whole while jobs remove files. The server looks at each entry, and fails the request if one has gone.
 * A client's C library would take that error for the end of the directory. */
#include "preload.h"
#include <dirent.h>

/* The directory that this thread is listing, or -1. */
static __thread int listed = -1;

/* The server's own wrapper of getdents64(2). */
int vfs_readents(int fd, char *buffer, unsigned size, off64_t *position) {
    listed = fd;
    return NEXT(vfs_readents)(fd, buffer, size, position);
}

/* The server calls this for each entry, and skips the entry if it fails. */
bool to_vfs_dirent(char *buffer, int offset, void *entry, off64_t position) {
    struct stat64 file;
    const char *name = ((struct dirent64 *)(buffer + offset))->d_name;
    return NEXT(to_vfs_dirent)(buffer, offset, entry, position) &&
           (NEXT(fstatat64)(listed, name, &file, AT_SYMLINK_NOFOLLOW) == 0 || errno != ENOENT);
}

int close(int fd) {
    if (fd == listed) listed = -1;
    return NEXT(close)(fd);
}

/* The server turns EBUSY into NFS4ERR_DELAY. After EAGAIN, it would repeat a stat until the name exists again. */
int retried_in_listing(int result) {
    if (result < 0 && listed >= 0 && (errno == ENOENT || errno == ESTALE)) errno = EBUSY;
    return result;
}

ssize_t readlinkat(int at, const char *name, char *target, size_t size) {
    return retried_in_listing(NEXT(readlinkat)(at, name, target, size));
}
