/* The server opens a file whenever it reads or sets attributes. That costs up to three requests to the daemon, and for
 * a FIFO it wakes a job that waits for a reader. So it gets descriptors with O_PATH, which cost none. */
#include "preload.h"

/* What the server opens for reading during these two calls, it closes before they return. */
static __thread bool needs_only_attributes;

#define FOR_ATTRIBUTES(name, parameters, ...) struct status name parameters { \
    needs_only_attributes = true; \
    struct status status = NEXT(name)(__VA_ARGS__); \
    needs_only_attributes = false; \
    return status; }

FOR_ATTRIBUTES(vfs_getattr2, (void *file, void *found), file, found)
FOR_ATTRIBUTES(vfs_setattr2, (void *file, bool bypasses, void *state, void *wanted), file, bypasses, state, wanted)

int open_by_handle_at(int mount, struct file_handle *handle, int flags) {
    /* The server gives O_NONBLOCK only for a FIFO. */
    if ((needs_only_attributes && flags == O_RDONLY) || flags & O_NONBLOCK) flags = O_PATH;
    int fd = NEXT(open_by_handle_at)(mount, handle, flags & ~O_TRUNC);
    if (fd < 0 && errno == ESTALE) fd = open_stale_handle(handle, flags & ~O_TRUNC);
    /* The server tries this mode for a read lock too, and falls back to reading only after EACCES. */
    if (fd < 0 && flags == O_RDWR && (errno == EROFS || errno == ETXTBSY)) errno = EACCES;
    if (fd >= 0 && flags & O_TRUNC && ftruncate64(fd, 0) != 0) fd = discard(fd);
    return retried_in_listing(fd);
}

int discard(int fd) {
    int error = errno;
    close(fd);
    errno = error;
    return -1;
}

int fchmod(int fd, mode_t mode) {
    char path[64];
    sprintf(path, DESCRIPTOR_PATH, fd);
    return chmod(path, mode);
}

int fchown(int fd, uid_t user, gid_t group) {
    return fchownat(fd, "", user, group, AT_EMPTY_PATH);
}

int futimens(int fd, const struct timespec times[2]) {
    return utimensat(fd, "", times, AT_EMPTY_PATH);
}
