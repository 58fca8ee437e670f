/* Commits the server's changes before its next reply. A client repeats only unsynced writes after a failover, and takes
 * every other change for permanent, whereas the node's cache holds changes back. */
#include "preload.h"
#include <pthread.h>

/* The number of changes that have been made, and how many of those are known to be committed. */
static _Atomic uint64_t made, committed;
static pthread_mutex_t committing = PTHREAD_MUTEX_INITIALIZER;

int counted(int result) {
    if (result >= 0) made++;
    return result;
}

/* All replies leave through this call, though not always on the thread that has served the request. */
ssize_t sendmsg(int socket, const struct msghdr *message, int flags) {
    uint64_t needed = made;
    if (committed < needed) {
        pthread_mutex_lock(&committing);
        if (committed < needed) {
            uint64_t covered = made;
            /* Syncing any directory commits all of the node's metadata. */
            if (fsync(root_fd) != 0) give_up("commit its changes");
            committed = covered;
        }
        pthread_mutex_unlock(&committing);
    }
    return NEXT(sendmsg)(socket, message, flags);
}

#define CHANGE(name, parameters, ...) int name parameters { return counted(NEXT(name)(__VA_ARGS__)); }

CHANGE(mkdir, (const char *path, mode_t mode), path, mode)
CHANGE(mkdirat, (int at, const char *name, mode_t mode), at, name, mode)
CHANGE(mknodat, (int at, const char *name, mode_t mode, dev_t device), at, name, mode, device)
CHANGE(symlinkat, (const char *target, int at, const char *name), target, at, name)
CHANGE(renameat, (int from, const char *old, int to, const char *name), from, old, to, name)
CHANGE(unlinkat, (int at, const char *name, int flags), at, name, flags)
CHANGE(fchmodat, (int at, const char *name, mode_t mode, int flags), at, name, mode, flags)
CHANGE(fchownat, (int at, const char *name, uid_t user, gid_t group, int flags), at, name, user, group, flags)
CHANGE(utimensat, (int at, const char *name, const struct timespec times[2], int flags), at, name, times, flags)

int openat64(int at, const char *name, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    mode_t mode = flags & O_CREAT ? va_arg(rest, mode_t) : 0;
    va_end(rest);
    int fd = NEXT(openat64)(at, name, flags | O_NOFOLLOW, mode);
    if (fd >= 0 && (flags & (O_TRUNC | O_EXCL)) == O_TRUNC && fsync(fd) != 0) return discard(fd);
    return flags & O_CREAT ? counted(fd) : fd;
}
