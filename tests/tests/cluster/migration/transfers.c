/* Five threads block in the middle of a transfer. Each line of input lets them get further, and its end lets them finish. */
#include <assert.h>
#include <pthread.h>
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <unistd.h>

enum { WRITE, WRITEV, SEND, SENDMSG, RECV, CALLS, SIZE = 5 << 20, STEP = 300000 };
static char data[SIZE], received[SIZE];
static int ends[CALLS][2];

static void *transfer(void *argument) {
    long call = (long)argument;
    int fd = ends[call][1];
    struct iovec parts[] = {{data, 7}, {data + 7, SIZE / 2 - 7}, {data, 0}, {data + SIZE / 2, SIZE / 2}};
    struct msghdr message = {.msg_iov = parts, .msg_iovlen = 4};
    long count = call == WRITE     ? write(fd, data, SIZE)
                 : call == WRITEV  ? writev(fd, parts, 4)
                 : call == SEND    ? send(fd, data, SIZE, MSG_NOSIGNAL)
                 : call == SENDMSG ? sendmsg(fd, &message, 0)
                                   : recv(fd, received, SIZE, MSG_WAITALL);
    assert(count == SIZE);
    return NULL;
}

/* Lets each transfer get this far. */
static void advance(long from, long to) {
    char buffer[4096];
    for (int call = 0; call < RECV; call++)
        for (long at = from, count; at < to; at += count) {
            count = read(ends[call][0], buffer, to - at < 4096 ? to - at : 4096);
            assert(count > 0 && !memcmp(buffer, data + at, count));
        }
    assert(write(ends[RECV][0], data + from, to - from) == to - from);
}

int main(void) {
    pthread_t threads[CALLS];
    char line[64], node[64];
    long done = STEP;
    for (long at = 0; at < SIZE; at++)
        data[at] = at % 251;
    for (long call = 0; call < CALLS; call++) {
        assert(!(call < SEND ? pipe(ends[call]) : socketpair(AF_UNIX, SOCK_STREAM, 0, ends[call])));
        assert(!pthread_create(&threads[call], NULL, transfer, (void *)call));
    }
    advance(0, done);
    dprintf(1, "%d\n", getpid());
    for (; fgets(line, sizeof line, stdin); done += STEP) {
        advance(done, done + STEP);
        gethostname(node, sizeof node);
        dprintf(1, "check %s\n", node);
    }
    advance(done, SIZE);
    for (int call = 0; call < CALLS; call++)
        pthread_join(threads[call], NULL);
    assert(!memcmp(data, received, SIZE));
    return 7;
}
