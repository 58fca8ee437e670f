/* The server's start and end, and its independence of the node on which it runs. */
#include "preload.h"
#include <mntent.h>
#include <signal.h>
#include <stdlib.h>
#include <sys/vfs.h>

/* This is part of every file handle that a client holds, so it must never change. */
#define FILESYSTEM_ID 0x535349

int root_fd, gateway_fd;
dev_t root_device;
__thread struct progress progress;

void give_up(const char *step) {
    dprintf(STDERR_FILENO, "ssi: the NFS server cannot %s: %m\n", step);
    _exit(1);
}

void commit_changes(void) {
    if (ioctl(gateway_fd, COMMIT) != 0) give_up("commit its changes");
}

/* All replies leave through this call. A client takes each change but an unsynced write for permanent. */
ssize_t sendmsg(int socket, const struct msghdr *message, int flags) {
    commit_changes();
    return NEXT(sendmsg)(socket, message, flags);
}

__attribute__((constructor)) static void start(void) {
    struct stat64 root;
    root_fd = open(ROOT, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
    if (root_fd < 0 || NEXT(fstat64)(root_fd, &root) != 0) give_up("open the filesystem");
    root_device = root.st_dev;
    uint64_t server[2];
    gateway_fd = open(getenv("SSI_EPOCH_FILE"), O_RDONLY | O_CLOEXEC);
    if (gateway_fd < 0 || sscanf(getenv("SSI_GATEWAY"), "%lu %lu", &server[0], &server[1]) != 2 ||
        ioctl(gateway_fd, REGISTER, server) != 0)
        give_up("register with the filesystem");
    prove_core();
    /* The configuration includes this file, so a server that has not loaded the library does not start. */
    if (close(creat(LOADED_MARK, 0600)) != 0) give_up("create " LOADED_MARK);
}

/* The server reads /etc/mtab, which a root lacks until systemd has booted in it. */
FILE *setmntent(const char *path __attribute__((unused)), const char *mode) {
    return NEXT(setmntent)("/run/ssi/localproc/self/mounts", mode);
}

/* FUSE reports no id. The server would put the mount's device number into its handles instead. */
int statfs64(const char *path, struct statfs64 *found) {
    if (strcmp(path, ROOT) != 0) return NEXT(statfs64)(path, found);
    *found = (struct statfs64){.f_fsid = {{FILESYSTEM_ID, FILESYSTEM_ID}}, .f_namelen = 255};
    return 0;
}

/* The server calls this once it runs. Its orderly shutdown would release locks that the clients still rely on. */
int sigwait(const sigset_t *signals, int *caught) {
    watch_clients();
    while (NEXT(sigwait)(signals, caught) != 0 || *caught == SIGHUP) {}
    _exit(128 + *caught);
}

/* NFS 4 needs no rpcbind, and these would replace the entries of a server that the host runs. */
bool rpcb_unset(void) { return true; }
bool svc_reg(void) { return true; }
