/* Checks the rights that a further open adds to those with which a user has the file open already. Version 4.3 checks
 * none, so a reader could truncate the file. Version 6.5 checks all, so the creator of a read-only file could not open
 * it for reading while still writing it. */
#include "preload.h"
#include <pthread.h>
#include <search.h>
#include <stdlib.h>

/* The server's flag for an open that a client had before a failover. */
#define RECLAIM 8

extern void fsal2posix_openflags(uint16_t flags, int *posix);

/* The server's states that are open for reading, and those that are open for writing. */
static void *readers, *writers;
static pthread_mutex_t states = PTHREAD_MUTEX_INITIALIZER;

static int by_address(const void *one, const void *other) {
    return ((uintptr_t)one > (uintptr_t)other) - ((uintptr_t)one < (uintptr_t)other);
}

static void set_member(void **set, void *state, bool is_member) {
    if (!is_member) tdelete(state, set, by_address);
    else if (!tsearch(state, set, by_address)) give_up("record an open file");
}

static void set_rights(void *state, int rights) {
    pthread_mutex_lock(&states);
    set_member(&readers, state, rights & R_OK);
    set_member(&writers, state, rights & W_OK);
    pthread_mutex_unlock(&states);
}

static int rights_of(void *state) {
    pthread_mutex_lock(&states);
    int rights = (tfind(state, &readers, by_address) ? R_OK : 0) | (tfind(state, &writers, by_address) ? W_OK : 0);
    pthread_mutex_unlock(&states);
    return rights;
}

static int posix_flags(uint16_t flags) {
    int posix;
    fsal2posix_openflags(flags, &posix);
    return posix;
}

static int rights_for(uint16_t flags) {
    int mode = posix_flags(flags) & O_ACCMODE;
    return (mode != O_WRONLY ? R_OK : 0) | (mode != O_RDONLY ? W_OK : 0);
}

/* If the file has gone since its lookup, the client is told to ask again. It would take its directory for stale. */
static struct status end_open(struct status status, void *state, uint16_t flags) {
    if (status.code == 0) set_rights(state, rights_for(flags));
    else if (progress.has_found_name && status.code == posix2fsal_error(ESTALE)) status.code = posix2fsal_error(EAGAIN);
    progress = (struct progress){0};
    return status;
}

/* A client opens a file by the handle that it has cached. If a job has replaced the file since, and something still
 * holds it open, the client's writes would be lost with it. */
static struct status check_name(void *file, uint16_t flags) {
    /* This reads the attributes. */
    check_rights(file, R_OK, false);
    bool is_stale = progress.is_removed && !(flags & RECLAIM);
    return is_stale ? (struct status){posix2fsal_error(ESTALE), ESTALE} : (struct status){0, 0};
}

/* Version 4.3 lacks the last two parameters. They are only copied from stack to stack, so that does no harm. */
struct status fsal_open2(void *place, void *state, uint16_t flags, int creation, char *name, void *attributes,
                         void *verifier, void *file, void *found, void *parent_before, void *parent_after) {
    struct status status = name ? (struct status){0, 0} : check_name(place, flags);
    if (status.code == 0)
        status = NEXT(fsal_open2)(place, state, flags, creation, name, attributes, verifier, file, found,
                                  parent_before, parent_after);
    return end_open(status, state, flags);
}

struct status fsal_reopen2(void *file, void *state, uint16_t flags, bool checks __attribute__((unused))) {
    int added = (rights_for(flags) & ~rights_of(state)) | (posix_flags(flags) & O_TRUNC ? W_OK : 0);
    struct status status = added ? check_rights(file, added, flags & RECLAIM) : (struct status){0, 0};
    /* A client must read a program to run it. */
    if (status.code == EACCES && added == R_OK) status = check_rights(file, X_OK, false);
    if (status.code == 0 && added) status = check_name(file, flags);
    if (status.code == 0) status = NEXT(fsal_reopen2)(file, state, flags, false);
    return end_open(status, state, flags);
}

struct status vfs_close2(void *file, void *state) {
    set_rights(state, 0);
    return NEXT(vfs_close2)(file, state);
}
