/* Workloads of the IPC benchmarks. Each client prints one number: microseconds for a call or round trip, or MiB a second. */
#include <arpa/inet.h>
#include <err.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/msg.h>
#include <sys/sem.h>
#include <sys/shm.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <time.h>
#include <unistd.h>

#define MUST(call) ({ long result = (call); if (result < 0) err(1, #call); result; })
#define MICROS_EACH(work) MICROS_EACH_DURING(2e4, work)
#define MICROS_EACH_DURING(micros, work) ({ \
    work; \
    double start = now(), count = 0; \
    for (; now() - start < micros; count += 100) for (int i = 0; i < 100; i++) { work; } \
    (now() - start) / count; })

static char block[128 << 10];

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * 1e6 + time.tv_nsec / 1e3;
}

/* Binds or connects to a path, or to an IP address of the cluster's own network. */
static int attach(const char *name, int (*how)(int, const struct sockaddr *, socklen_t)) {
    struct sockaddr_un path = {.sun_family = AF_UNIX};
    struct sockaddr_in ip = {.sin_family = AF_INET, .sin_port = htons(5301), .sin_addr = {inet_addr(name)}};
    int fd = MUST(socket(*name == '/' ? AF_UNIX : AF_INET, SOCK_STREAM, 0));
    strncpy(path.sun_path, name, sizeof path.sun_path - 1);
    MUST(*name == '/' ? how(fd, (void *)&path, sizeof path) : how(fd, (void *)&ip, sizeof ip));
    return fd;
}

/* In the background: echoes a byte other than 0, and discards the rest. */
static void serve(int fd, int listens) {
    if (listens) MUST(listen(fd, 9));
    MUST(daemon(0, 0));
    for (int peer;; close(peer))
        for (peer = listens ? MUST(accept(fd, 0, 0)) : fd; read(peer, block, sizeof block) > 0;)
            if (*block) MUST(write(peer, block, 1));
}

static double ping(int fd) { return MICROS_EACH(MUST(write(fd, "x", 1)); MUST(read(fd, block, 1) - 1)); }

static double pour(int fd) { return 1e6 * sizeof block / (1 << 20) / MICROS_EACH_DURING(2e5, MUST(write(fd, block, sizeof block))); }

static double operate(int id) { return MICROS_EACH(MUST(semop(id, &(struct sembuf){0}, 1))); }

static int fifo(const char *name) {
    mkfifo(name, 0600);
    return MUST(open(name, O_RDWR));
}

int main(int count, char **words) {
    if (count != 3) errx(2, "usage: WORKLOAD ARGUMENT");
    const char *what = words[1], *name = words[2];
    double value = 0;
    long message[2] = {1};
    int id = atoi(name);
    if (!strcmp(what, "serve")) serve(attach(name, bind), 1);
    else if (!strcmp(what, "drain")) serve(fifo(name), 0);
    else if (!strcmp(what, "ping")) value = ping(attach(name, connect));
    else if (!strcmp(what, "pour")) value = pour(attach(name, connect));
    else if (!strcmp(what, "ping-fifo")) value = ping(fifo(name));
    else if (!strcmp(what, "pour-fifo")) value = pour(fifo(name));
    else if (!strcmp(what, "kill")) value = MICROS_EACH(MUST(kill(id, 0)));
    else if (!strcmp(what, "semop")) value = operate(id);
    else if (!strcmp(what, "semget")) value = MICROS_EACH(semctl(MUST(semget(0, 1, 0600)), 0, IPC_RMID));
    else if (!strcmp(what, "msgsnd")) value = MICROS_EACH(MUST(msgsnd(id, message, 8, 0)); MUST(msgrcv(id, message, 8, 0, 0)));
    else if (!strcmp(what, "shmget")) value = MICROS_EACH(MUST(shmdt(shmat(id = shmget(0, 1, 0600), 0, 0))); shmctl(id, IPC_RMID, 0));
    else errx(2, "no workload %s", what);
    printf("%f\n", value);
}
