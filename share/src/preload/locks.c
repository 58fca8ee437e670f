/* The server asks whether a job's lock is in a client's way, but tells the client only if that call fails. */
#include "preload.h"

int fcntl64(int fd, int command, ...) {
    va_list rest;
    va_start(rest, command);
    void *argument = va_arg(rest, void *);
    va_end(rest);
    if (command != F_OFD_GETLK) return NEXT(fcntl64)(fd, command, argument);
    struct flock64 *wanted = argument, found = *wanted;
    if (NEXT(fcntl64)(fd, command, &found) != 0) return -1;
    if (found.l_type != F_UNLCK) {
        errno = EAGAIN;
        return -1;
    }
    *wanted = found;
    return 0;
}
