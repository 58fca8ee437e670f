/* Reports a stable write whose sync has failed. Version 6.5 calls it unstable instead, and the client's commit then
 * succeeds, because an error is reported only once. */
#include "preload.h"

typedef void completion(void *file, struct status status, void *write, void *caller);

/* The server completes a write before it returns, on the same thread. */
static __thread completion *complete;
static __thread int sync_error;

int fsync(int fd) {
    int result = NEXT(fsync)(fd);
    if (result != 0) sync_error = errno;
    return result;
}

static void complete_with_sync(void *file, struct status status, void *write, void *caller) {
    complete(file, sync_error ? (struct status){posix2fsal_error(sync_error), sync_error} : status, write, caller);
}

void vfs_write2(void *file, bool bypasses, completion *done, void *write, void *caller) {
    complete = done;
    sync_error = 0;
    NEXT(vfs_write2)(file, bypasses, complete_with_sync, write, caller);
}
