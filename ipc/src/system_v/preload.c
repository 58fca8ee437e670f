/* Gives the shared filesystem one device number on all nodes: in ftok(3), and in what fakeroot learns from stat(2).
 * Other programs keep the real number, which they may compare with /proc/self/mountinfo. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <fts.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ipc.h>
#include <sys/msg.h>
#include <sys/resource.h>
#include <sys/sem.h>
#include <sys/shm.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <unistd.h>

/* Far above the numbers that the kernel gives to mounts. The low byte is SHARED_DEVICE_BYTE. */
#define COMMON makedev(0, 0xfffc8)

/* Calls the function that this library hides. */
#define NEXT(name, failure, ...) ({ \
    static __typeof__(name) *_Atomic next; \
    if (!next) next = dlsym(RTLD_NEXT, #name); \
    next ? next(__VA_ARGS__) : (errno = ENOSYS, failure); })

/* The number that stat results lose; 0 outside fakeroot. */
static dev_t replaced;

/* 0 if the file is missing. */
static dev_t device_of(const char *path) {
    struct statx found;
    int saved = errno;
    bool exists = NEXT(statx, -1, AT_FDCWD, path, AT_STATX_DONT_SYNC, 0, &found) == 0;
    errno = saved;
    return exists ? makedev(found.stx_dev_major, found.stx_dev_minor) : 0;
}

static dev_t shared_device(void) { return device_of("/run/ssi/shared"); }

__attribute__((constructor)) static void start(void) {
    if (getenv("FAKEROOTKEY")) replaced = shared_device();
}

static dev_t shown(dev_t device) { return replaced && device == replaced ? COMMON : device; }

key_t ftok(const char *path, int project) {
    key_t key = NEXT(ftok, -1, path, project);
    dev_t device = device_of(path);
    bool is_shared = key != -1 && device && device == shared_device();
    return is_shared ? (key & ~0xff0000) | (key_t)(COMMON & 0xff) << 16 : key;
}

/* The soft RLIMIT_RSS that gives a process cluster-wide keys: CLUSTER_KEYS_LIMIT. */
#define CLUSTER_KEYS_LIMIT (0x53534950ULL << 30)

/* This library is inherited from a command that had cluster-wide keys. If the program has lost them since, the same key
 * now names a second object, so it is told once. */
static key_t checked(key_t key) {
    static atomic_flag has_warned = ATOMIC_FLAG_INIT;
    struct rlimit limit;
    int saved = errno;
    if (key != IPC_PRIVATE && getrlimit(RLIMIT_RSS, &limit) == 0 && limit.rlim_cur != CLUSTER_KEYS_LIMIT
        && access("/run/ssi/admin/cluster-keys", F_OK) != 0 && !atomic_flag_test_and_set(&has_warned))
        dprintf(STDERR_FILENO, "ssi: warning: %s uses this node's own System V keys, though its ancestor had "
                "cluster-wide ones. `ulimit -m` or a batch job ends them; run it under `ssi view --ipc`\n",
                program_invocation_short_name);
    errno = saved;
    return key;
}

int msgget(key_t key, int flags) { return NEXT(msgget, -1, checked(key), flags); }

int semget(key_t key, int count, int flags) { return NEXT(semget, -1, checked(key), count, flags); }

int shmget(key_t key, size_t bytes, int flags) { return NEXT(shmget, -1, checked(key), bytes, flags); }

#define STAT(name, parameters, ...) int name parameters { \
    int result = NEXT(name, -1, __VA_ARGS__); \
    if (result == 0) found->st_dev = shown(found->st_dev); \
    return result; }

/* Those with a version are the interface of glibc before 2.33. */
#define STATS(bits) \
    STAT(stat##bits, (const char *path, struct stat##bits *found), path, found) \
    STAT(lstat##bits, (const char *path, struct stat##bits *found), path, found) \
    STAT(fstat##bits, (int fd, struct stat##bits *found), fd, found) \
    STAT(fstatat##bits, (int fd, const char *path, struct stat##bits *found, int flags), fd, path, found, flags) \
    STAT(__xstat##bits, (int version, const char *path, struct stat##bits *found), version, path, found) \
    STAT(__lxstat##bits, (int version, const char *path, struct stat##bits *found), version, path, found) \
    STAT(__fxstat##bits, (int version, int fd, struct stat##bits *found), version, fd, found) \
    STAT(__fxstatat##bits, (int version, int fd, const char *path, struct stat##bits *found, int flags), \
         version, fd, path, found, flags)

STATS()
STATS(64)

int statx(int fd, const char *path, int flags, unsigned mask, struct statx *found) {
    int result = NEXT(statx, -1, fd, path, flags, mask, found);
    if (result == 0) found->stx_dev_minor = minor(shown(makedev(found->stx_dev_major, found->stx_dev_minor)));
    return result;
}

static FTSENT *shown_entry(const FTS *walk, FTSENT *entry) {
    if (replaced && entry && !(walk->fts_options & FTS_NOSTAT))
        entry->fts_statp->st_dev = shown(entry->fts_statp->st_dev);
    return entry;
}

FTSENT *fts_read(FTS *walk) { return shown_entry(walk, NEXT(fts_read, NULL, walk)); }

FTSENT *fts_children(FTS *walk, int options) {
    FTSENT *first = NEXT(fts_children, NULL, walk, options);
    for (FTSENT *entry = first; entry; entry = entry->fts_link) shown_entry(walk, entry);
    return first;
}

/* The node view's filter knows a cluster-wide segment by its address. The mark is for one that the program has placed elsewhere. */
#define DETACH_MARK 0x53534944
int shmdt(const void *address) { return syscall(SYS_shmdt, address, 0) ? syscall(SYS_shmdt, address, DETACH_MARK) : 0; }

/* AddressSanitizer would refuse to start behind a preloaded library. */
const char *__asan_default_options(void) { return "verify_asan_link_order=0"; }
