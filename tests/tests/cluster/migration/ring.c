// Uses io_urings as libuv does: each event loop has one, through which it changes its epoll.
// Each line of input gets one line of output. An argument changes the first ring so that it cannot move.
#define _GNU_SOURCE
#include <errno.h>
#include <linux/io_uring.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

#define CHECK(condition) ((condition) ? (void)0 : (printf("failed: %s: %m\n", #condition), exit(1)))
#define NO_SQARRAY (1U << 16)

struct loop {
    int ring, epoll, counter;
    unsigned *sq_head, *sq_tail, *cq_head, *cq_tail, submitted;
    struct io_uring_sqe *requests;
    struct io_uring_cqe *results;
    struct epoll_event event;
};

static void begin(struct loop *loop, unsigned flags) {
    struct io_uring_params made = {.flags = flags};
    loop->ring = syscall(SYS_io_uring_setup, 256, &made);
    if (loop->ring < 0 && errno == EINVAL && flags == NO_SQARRAY) return begin(loop, 0);
    if (loop->ring < 0) puts("none"), exit(0);
    size_t length = made.cq_off.cqes + 512 * sizeof *loop->results + 256 * sizeof(unsigned);
    char *queues = mmap(0, length, PROT_READ | PROT_WRITE, MAP_SHARED, loop->ring, IORING_OFF_SQ_RING);
    loop->requests = mmap(0, 256 * 64, PROT_READ | PROT_WRITE, MAP_SHARED, loop->ring, IORING_OFF_SQES);
    CHECK(queues != MAP_FAILED && loop->requests != MAP_FAILED);
    loop->sq_head = (unsigned *)(queues + made.sq_off.head), loop->sq_tail = (unsigned *)(queues + made.sq_off.tail);
    loop->cq_head = (unsigned *)(queues + made.cq_off.head), loop->cq_tail = (unsigned *)(queues + made.cq_off.tail);
    loop->results = (struct io_uring_cqe *)(queues + made.cq_off.cqes);
    for (unsigned index = 0; index < 256 && flags != NO_SQARRAY; index++)
        ((unsigned *)(queues + made.sq_off.array))[index] = index;
    loop->epoll = epoll_create1(0), loop->counter = eventfd(1, 0), loop->event.events = EPOLLIN;
    CHECK(epoll_ctl(loop->epoll, EPOLL_CTL_ADD, loop->counter, &loop->event) == 0);
}

// Queues a request to label the counter's events with the request's number.
static struct io_uring_sqe *prepare(struct loop *loop) {
    struct io_uring_sqe *request = &loop->requests[*loop->sq_tail % 256];
    loop->event.data.u64 = *loop->sq_tail;
    *request = (struct io_uring_sqe){.opcode = IORING_OP_EPOLL_CTL, .fd = loop->epoll, .len = EPOLL_CTL_MOD,
                                     .off = loop->counter, .addr = (size_t)&loop->event, .user_data = *loop->sq_tail};
    ++*loop->sq_tail;
    return request;
}

static void submit(struct loop *loop, unsigned awaited) {
    CHECK(syscall(SYS_io_uring_enter, loop->ring, 1, awaited, IORING_ENTER_GETEVENTS, 0, 0) == 1);
    CHECK(*loop->sq_head == ++loop->submitted);
}

static void collect(struct loop *loop) {
    struct io_uring_cqe *result = &loop->results[(*loop->cq_head)++ % 512];
    struct epoll_event event;
    CHECK(*loop->cq_head == loop->submitted && *loop->cq_tail == loop->submitted);
    CHECK(result->res == 0 && result->user_data == loop->submitted - 1);
    CHECK(epoll_wait(loop->epoll, &event, 1, 0) == 1 && event.data.u64 == loop->submitted - 1);
}

static void use(struct loop *loop, int times) {
    while (times--) prepare(loop), submit(loop, 1), collect(loop);
}

int main(int count, char **words) {
    static struct loop prepared, completed, unused;
    const char *obstacle = count > 1 ? words[1] : "";
    char line[64], node[64];
    setlinebuf(stdout);
    begin(&prepared, !strcmp(obstacle, "one-thread") ? IORING_SETUP_SINGLE_ISSUER : NO_SQARRAY);
    begin(&completed, 0), begin(&unused, NO_SQARRAY);
    if (!strcmp(obstacle, "eventfd"))
        CHECK(syscall(SYS_io_uring_register, prepared.ring, IORING_REGISTER_EVENTFD, &prepared.counter, 1) == 0);
    if (!strcmp(obstacle, "files"))
        CHECK(syscall(SYS_io_uring_register, prepared.ring, IORING_REGISTER_FILES, &prepared.counter, 1) == 0);
    if (!strcmp(obstacle, "timeout") || !strcmp(obstacle, "hidden-timeout")) {
        static struct __kernel_timespec day = {.tv_sec = 86400};
        struct io_uring_sqe *request = prepare(&prepared);
        *request = (struct io_uring_sqe){.opcode = IORING_OP_TIMEOUT, .addr = (size_t)&day, .len = 1};
        submit(&prepared, 0);
        if (*obstacle == 'h') request->opcode = IORING_OP_EPOLL_CTL;
    }
    if (*obstacle) {
        if (strcmp(obstacle, "unused")) use(&completed, 1);
        printf("%d\n", getpid());
        while (fgets(line, sizeof line, stdin)) fputs(line, stdout);
        return 0;
    }
    // This leaves a worker of the kernel among the threads, as a request does that finds its epoll busy.
    prepare(&prepared)->flags = IOSQE_ASYNC, submit(&prepared, 1), collect(&prepared);
    for (int is_first = 1;; is_first = 0) {
        use(&prepared, 700), use(&completed, 3);
        prepare(&prepared);
        prepare(&completed), submit(&completed, 1);
        gethostname(node, sizeof node);
        is_first ? printf("%d\n", getpid()) : printf("check %s\n", node);
        if (!fgets(line, sizeof line, stdin)) break;
        submit(&prepared, 1), collect(&prepared), collect(&completed);
    }
    use(&unused, 600);
    return 7;
}
