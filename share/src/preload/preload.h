/* The library that adapts nfs-ganesha, which expects a local disk, to the cluster's filesystem.
 * docs/design/shares.md gives the reason for each part. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

/* These paths are those of server/sandbox.rs. */
#define ROOT "/tmp/ssi"
#define LOADED_MARK "/tmp/loaded"

#define DESCRIPTOR_PATH "/run/ssi/localproc/self/fd/%d"

/* The function that this library hides. */
#define NEXT(name) ({ \
    static __typeof__(name) *_Atomic next; \
    if (!next) next = dlsym(RTLD_NEXT, #name); \
    if (!next && plug_in) next = dlsym(plug_in, #name); \
    if (!next) give_up("find " #name); \
    (__typeof__(name) *)next; })

/* The commands of the mount's gateway mode, as in mount/gateways.rs of the filesystem. */
#define REGISTER _IOW('S', 0xb0, uint64_t[2])
#define COMMIT _IO('S', 0xb1)
#define FIND_SNAPSHOT_ROOT _IOWR('S', 0xb2, uint64_t)
#define FIND_GENERATION _IOWR('S', 0xb3, uint64_t)

/* The result of a function of the server. The code of a refusal is EACCES. */
struct status {
    int code, detail;
};

extern int posix2fsal_error(int error);

#pragma GCC visibility push(hidden)

/* The handle of the server's plug-in for filesystems, once it is loaded. */
extern void *plug_in;
/* These change only during the start, before any request. */
extern bool is_serving, are_structures_proven;

/* Ends a server that this library cannot adapt. The two parts form a clause. */
_Noreturn void refuse(const char *subject, const char *flaw);
void prove_core(void);
void prove_change_attribute(void);

void watch_clients(void);

/* Checks the caller's rights, as bits of access(2), to one of the server's files. */
struct status check_rights(void *file, int rights, bool skips_owner);

int open_inode(uint64_t ino, int flags);

/* The filesystem's root directory and device, from before the server's first use of it. */
extern int root_fd;
extern dev_t root_device;

/* Ends the server without a reply, so that its clients repeat their requests at the next one. */
_Noreturn void give_up(const char *step);

/* The file through which the server has registered with the mount. */
extern int gateway_fd;
void commit_changes(void);

/* What this thread has done for its present request. A job may remove or replace a name between two steps. */
struct progress {
    bool has_found_name;
    /* The file whose attributes it has read last has no name. */
    bool is_removed;
    /* The file that it has created last, or 0. */
    int created_fd;
};
extern __thread struct progress progress;

/* Repeats an open_by_handle_at(2) that has failed with ESTALE. */
int open_stale_handle(struct file_handle *handle, int flags);

/* Takes the result of a call. If an entry has vanished in the middle of a listing, the client is told to ask again. */
int retried_in_listing(int result);

/* Closes a descriptor without changing errno, and returns -1. */
int discard(int fd);

#pragma GCC visibility pop
