/* Makes file handles that every node can open. */
#include "preload.h"
#include <stddef.h>

/* The kernel's handle of an inode on FUSE. */
struct fuse_handle {
    unsigned bytes;
    int type;
    uint32_t high, low, generation;
};

#define FUSE_HANDLE_TYPE 0x81

/* The filesystem reuses no inode number. A generation means something only to one kernel, so no client gets it. */
int name_to_handle_at(int at, const char *name, struct file_handle *handle, int *mount, int flags) {
    /* A new file's name may be another's by now, or gone. The server would then remove whatever has it next. */
    if (progress.created_fd) at = progress.created_fd, name = "", flags = AT_EMPTY_PATH;
    int result = NEXT(name_to_handle_at)(at, name, handle, mount, flags);
    progress = (struct progress){.has_found_name = result == 0};
    if (result == 0 && handle->handle_type == FUSE_HANDLE_TYPE)
        memset((char *)handle + offsetof(struct fuse_handle, generation), 0, sizeof(uint32_t));
    return retried_in_listing(result);
}

static int open_generation(uint64_t ino, uint32_t generation, int flags) {
    struct fuse_handle own = {sizeof own - sizeof(struct file_handle), FUSE_HANDLE_TYPE, ino >> 32, ino, generation};
    return NEXT(open_by_handle_at)(root_fd, (struct file_handle *)&own, flags);
}

int open_inode(uint64_t ino, int flags) {
    int fd = open_generation(ino, 0, flags);
    if (fd >= 0 || errno != ESTALE) return fd;
    uint64_t generation = ino;
    if (ioctl(gateway_fd, FIND_GENERATION, &generation) != 0) give_up("find an inode");
    return generation ? open_generation(ino, generation, flags) : -1;
}

/* The kernel must find a directory's path, and cannot in a snapshot, because `.snapshots` is in no listing. */
static int open_in_snapshot(uint64_t ino, int flags) {
    uint64_t root = ino;
    if (ioctl(gateway_fd, FIND_SNAPSHOT_ROOT, &root) != 0) give_up("find a snapshot");
    int directory = root ? open_inode(root, O_PATH) : -1;
    errno = ESTALE;
    if (directory < 0) return -1;
    /* The second name applies if a file has the first. */
    int usual = openat64(directory, ".snapshots", O_PATH), other = openat64(directory, ".ssi-snapshots", O_PATH);
    int fd = open_inode(ino, flags);
    discard(usual);
    discard(other);
    discard(directory);
    return fd;
}

int open_stale_handle(struct file_handle *handle, int flags) {
    struct fuse_handle own;
    if (handle->handle_bytes != sizeof own - sizeof *handle) return -1;
    memcpy(&own, handle, sizeof own);
    uint64_t ino = (uint64_t)own.high << 32 | own.low;
    int fd = open_inode(ino, flags);
    return fd < 0 && errno == ESTALE ? open_in_snapshot(ino, flags) : fd;
}
