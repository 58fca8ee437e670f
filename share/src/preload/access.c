/* Lets the kernel judge the access to a file that has a POSIX ACL. The server opens files as root after a check of
 * their mode alone, in which the ACL's mask would pass for the rights of the owning group. */
#include "preload.h"
#include <sys/syscall.h>
#include <sys/xattr.h>

/* What is needed of the server's interface for its plug-ins. prove_structures checks it. */
#define RIGHTS_SHIFT 24
struct request_context {
    void *outer;
    /* The first member of the caller's credentials. */
    uid_t user;
};
extern __thread struct request_context *op_ctx;
extern void fsal_set_credentials(const void *credentials);
extern void fsal_restore_ganesha_credentials(void);

/* The check that this thread is making. The server caches no attributes, so it stats the file during each. */
static __thread struct {
    /* Bits as for access(2). */
    int wanted, granted;
    bool is_judged;
} check;

bool are_structures_proven;

/* The server checks root's access to its own top directory during its start. This repeats that for another user. */
static void prove_structures(void *top) {
    const uid_t stranger = 54321;
    are_structures_proven = true;
    bool is_known = op_ctx->user == 0 && check_rights(top, W_OK, false).code == 0;
    if (is_known) {
        op_ctx->user = stranger;
        is_known = check_rights(top, R_OK | X_OK, false).code == 0 && check_rights(top, W_OK, false).code == EACCES;
    }
    if (is_known) {
        fsal_set_credentials(&op_ctx->user);
        is_known = geteuid() == stranger;
        fsal_restore_ganesha_credentials();
    }
    if (!is_known) refuse("its record of the caller", "has an unknown form");
    op_ctx->user = 0;
    prove_change_attribute();
}

struct status fsal_test_access(void *file, uint32_t rights, uint32_t *allowed, uint32_t *denied, bool skips_owner) {
    int wanted = rights >> RIGHTS_SHIFT & (R_OK | W_OK | X_OK);
    if (!is_serving && !are_structures_proven) prove_structures(file);
    check.wanted = wanted;
    check.is_judged = false;
    struct status status = NEXT(fsal_test_access)(file, rights, allowed, denied, skips_owner);
    check.wanted = 0;
    if (!check.is_judged || (status.code != 0 && status.code != EACCES)) return status;
    if (allowed) *allowed = check.granted << RIGHTS_SHIFT;
    if (denied) *denied = (wanted & ~check.granted) << RIGHTS_SHIFT;
    return (struct status){check.granted == wanted ? 0 : EACCES, 0};
}

struct status check_rights(void *file, int rights, bool skips_owner) {
    return fsal_test_access(file, rights << RIGHTS_SHIFT, NULL, NULL, skips_owner);
}

static bool may_have_acl(int fd, const struct stat64 *file) {
    char path[64];
    sprintf(path, DESCRIPTOR_PATH, fd);
    return file->st_dev == root_device && (S_ISREG(file->st_mode) || S_ISDIR(file->st_mode)) &&
           (getxattr(path, "system.posix_acl_access", NULL, 0) >= 0 || errno != ENODATA);
}

static void judge(int fd, const struct stat64 *file) {
    /* An ACL changes nothing for the owner and for root. */
    if (!check.wanted || op_ctx->user == file->st_uid || op_ctx->user == 0 || !may_have_acl(fd, file)) return;
    check.is_judged = true;
    check.granted = 0;
    fsal_set_credentials(&op_ctx->user);
    for (int right = X_OK; right <= R_OK; right <<= 1)
        if (check.wanted & right && syscall(SYS_faccessat2, fd, "", right, AT_EMPTY_PATH | AT_EACCESS) == 0)
            check.granted |= right;
    fsal_restore_ganesha_credentials();
}

int fstat64(int fd, struct stat64 *file) {
    int result = NEXT(fstat64)(fd, file);
    if (result == 0) judge(fd, file);
    return retried_in_listing(result);
}

int fstatat64(int at, const char *name, struct stat64 *file, int flags) {
    int result = NEXT(fstatat64)(at, name, file, flags);
    if (result == 0 && !*name) judge(at, file);
    return retried_in_listing(result);
}

/* The server makes these calls as root, which would keep set-id bits and ignore fs.protected_hardlinks. */
#define AS_CALLER(call) ({ \
    fsal_set_credentials(&op_ctx->user); \
    int result = call, error = errno; \
    fsal_restore_ganesha_credentials(); \
    errno = error; \
    result; })

/* A change of size also reaches the object stores, which only a sync of the file itself covers. */
int ftruncate64(int fd, off64_t size) {
    /* The server truncates its pid file. */
    if (!is_serving) return NEXT(ftruncate64)(fd, size);
    return AS_CALLER(NEXT(ftruncate64)(fd, size)) == 0 ? fsync(fd) : -1;
}

/* The server opens a name as root, and a job may just have made it a symbolic link. */
int openat64(int at, const char *name, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    mode_t mode = flags & O_CREAT ? va_arg(rest, mode_t) : 0;
    va_end(rest);
    int fd = NEXT(openat64)(at, name, flags | O_NOFOLLOW, mode);
    if (fd >= 0 && flags & O_CREAT) progress.created_fd = fd;
    return fd >= 0 && (flags & (O_TRUNC | O_EXCL)) == O_TRUNC && fsync(fd) != 0 ? discard(fd) : fd;
}

int linkat(int from, const char *old, int to, const char *name, int flags) {
    /* Only root may link a bare descriptor. */
    char path[64];
    sprintf(path, DESCRIPTOR_PATH, from);
    return AS_CALLER(NEXT(linkat)(from, *old ? old : path, to, name, *old ? flags : AT_SYMLINK_FOLLOW));
}
