/* Preloaded into a daemon, this makes each read of its database take a millisecond, as on a slow disk. */
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pread64(int fd, void *buffer, size_t length, off64_t offset) {
    usleep(1000);
    return syscall(SYS_pread64, fd, buffer, length, offset);
}
