/* Opens the handles of directories in snapshots. The kernel must find such a directory's path, and cannot by itself,
 * because `.snapshots` is in no listing. */
#include "preload.h"

/* The kernel's handle of an inode on FUSE. */
struct fuse_handle {
    unsigned bytes;
    int type;
    uint32_t high, low, generation;
};

#define FUSE_HANDLE_TYPE 0x81

int open_inode(uint64_t ino) {
    /* The filesystem reuses no inode number, so all have the generation 0. */
    struct fuse_handle own = {sizeof own - sizeof(struct file_handle), FUSE_HANDLE_TYPE, ino >> 32, ino, 0};
    return NEXT(open_by_handle_at)(root_fd, (struct file_handle *)&own, O_PATH);
}

int open_in_snapshot(int mount, struct file_handle *handle, int flags) {
    struct fuse_handle own;
    if (handle->handle_bytes != sizeof own - sizeof *handle) return -1;
    memcpy(&own, handle, sizeof own);
    uint64_t root = (uint64_t)own.high << 32 | own.low;
    if (ioctl(gateway_fd, FIND_SNAPSHOT_ROOT, &root) != 0) give_up("find a snapshot");
    int directory = root ? open_inode(root) : -1;
    errno = ESTALE;
    if (directory < 0) return -1;
    /* The second name applies if a file has the first. */
    int usual = openat64(directory, ".snapshots", O_PATH), other = openat64(directory, ".ssi-snapshots", O_PATH);
    int fd = NEXT(open_by_handle_at)(mount, handle, flags);
    discard(usual);
    discard(other);
    discard(directory);
    return fd;
}
