/* Preloaded into a daemon, this makes each commit of its Raft logs take 5 ms more. */
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <unistd.h>

int fdatasync(int fd) {
    usleep(5000);
    return syscall(SYS_fdatasync, fd);
}
