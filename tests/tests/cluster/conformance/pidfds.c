// Pidfds: opened by number, signalled, polled.
#include "conformance.h"
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <sys/resource.h>

#define NONBLOCK O_NONBLOCK
enum { PATIENCE_MS = 60000 };

static int pidfd_open(pid_t pid, unsigned flags) { return syscall(SYS_pidfd_open, pid, flags); }

static int send(int pidfd, int signal, siginfo_t *info) {
    return syscall(SYS_pidfd_send_signal, pidfd, signal, info, 0);
}

// What poll says at once, or in time.
static int ended(int pidfd, int patience) {
    struct pollfd asked = {.fd = pidfd, .events = POLLIN};
    return poll(&asked, 1, patience) == 1 && asked.revents & POLLIN;
}

// Opens one and hands it to a child that is another user.
static struct outcome send_as(struct who who, pid_t pid, int signal) {
    int pidfd = pidfd_open(pid, 0);
    struct outcome made = AS(who, send(pidfd, signal, NULL));
    close(pidfd);
    return made;
}

static void opens(void) {
    struct subject *subject = subject_of(getuid());
    int pidfd = pidfd_open(subject->pid, 0);
    char path[64], line[128];
    pid_t named = 0;
    HOLDS(pidfd >= 0);
    HOLDS(fcntl(pidfd, F_GETFD) == FD_CLOEXEC && !(fcntl(pidfd, F_GETFL) & NONBLOCK));
    snprintf(path, sizeof path, "/proc/self/fdinfo/%d", pidfd);
    FILE *info = fopen(path, "r");
    while (info && fgets(line, sizeof line, info))
        sscanf(line, "Pid: %d", &named);
    fclose(info);
    HOLDS(named == subject->pid);
    HOLDS(!ended(pidfd, 0));
    int other = pidfd_open(subject->pid, NONBLOCK);
    HOLDS(other >= 0 && other != pidfd);
    // Each has a description of its own.
    HOLDS(fcntl(other, F_GETFL) & NONBLOCK && !(fcntl(pidfd, F_GETFL) & NONBLOCK));
    close(pidfd);
    GIVES(send(other, 0, NULL), 0);
    close(other);
}

static void *wait_for_the_end(void *end) {
    read(*(int *)end, end, 1);
    return NULL;
}

static void opens_no_thread(void) {
    struct subject *subject = subject_of(getuid());
    int end[2];
    pthread_t thread;
    if (place == SHADOWED) {
        skipped = "a number of its own node";
        return;
    }
    // The kernels differ in what they say, so this one is asked.
    pipe(end);
    int waits = end[0];
    pthread_create(&thread, NULL, wait_for_the_end, &waits);
    struct outcome own = {.error = 0};
    for (pid_t tid = getpid() + 1; own.error == 0 && tid < getpid() + 1000; tid++)
        if (syscall(SYS_tgkill, getpid(), tid, 0) == 0)
            own = (struct outcome){pidfd_open(tid, 0), errno};
    close(end[1]);
    pthread_join(thread, NULL);
    close(end[0]);
    HOLDS(own.value == -1);
    FAILS(pidfd_open(subject->thread, 0), own.error);
}

static void opens_nobody(void) {
    FAILS(pidfd_open(nobody(), 0), ESRCH);
    FAILS(pidfd_open(nobody(), 1), EINVAL);
    FAILS(pidfd_open(-1, 0), EINVAL);
}

static void signals_arrive(void) {
    struct subject *subject = subject_of(getuid());
    siginfo_t info = {.si_signo = SIGRTMIN + 3, .si_code = SI_QUEUE, .si_pid = getpid(), .si_uid = getuid()};
    int pidfd = pidfd_open(subject->pid, 0), number, code, pid, value;
    unsigned uid;
    info.si_value.sival_int = 4711;
    GIVES(send(pidfd, 0, NULL), 0);
    GIVES(send(pidfd, SIGUSR1, NULL), 0);
    sscanf(ask(subject, "await"), "%d %d %d %u", &number, &code, &pid, &uid);
    HOLDS(number == SIGUSR1 && pid == getpid() && uid == getuid());
    GIVES(send(pidfd, SIGRTMIN + 3, &info), 0);
    sscanf(ask(subject, "await"), "%d %d %d %u %d", &number, &code, &pid, &uid, &value);
    HOLDS(number == SIGRTMIN + 3 && code == SI_QUEUE && pid == getpid() && uid == getuid() && value == 4711);
    FAILS(send(pidfd, 65, NULL), EINVAL);
    close(pidfd);
}

static void signals_keep_their_order(void) {
    enum { ROUNDS = 50 };
    struct subject *subject = subject_of(getuid());
    int pidfd = pidfd_open(subject->pid, 0);
    siginfo_t info = {.si_signo = SIGRTMIN, .si_code = SI_QUEUE, .si_pid = getpid(), .si_uid = getuid()};
    for (int n = 0; n < ROUNDS; n++) {
        info.si_value.sival_int = n;
        GIVES(send(pidfd, SIGRTMIN, &info), 0);
    }
    for (int n = 0; n < ROUNDS; n++) {
        int number, code, pid, value = -1;
        unsigned uid;
        const char *answer = ask(subject, "await");
        if (sscanf(answer, "%d %d %d %u %d", &number, &code, &pid, &uid, &value) != 5 || value != n)
            return note("in place of value %d came \"%s\"", n, answer);
    }
    close(pidfd);
}

static void signals_of_another_user(void) {
    skip_without_users();
    struct subject *roots = subject_of(0), *alices = subject_of(ALICE);
    struct outcome made = send_as(USER(ALICE), roots->pid, SIGKILL);
    HOLDS(made.value == -1 && made.error == EPERM);
    made = send_as(USER(ALICE), alices->pid, SIGUSR1);
    check_value("pidfd_send_signal as ALICE", __LINE__, made.value, made.error, 0);
    int number = 0, code, pid;
    unsigned uid = 0;
    sscanf(ask(alices, "await"), "%d %d %d %u", &number, &code, &pid, &uid);
    HOLDS(number == SIGUSR1 && uid == ALICE);
    GIVES_AS(ALICE, pidfd_open(roots->pid, 0) >= 0, 1);
}

// A descriptor that is now this one, now that one.
static struct {
    int at;
    int from[4];
    volatile bool changes;
} swapped;

static void *swap(void *nothing) {
    for (int n = 0; swapped.changes; n++)
        dup2(swapped.from[n % 4], swapped.at);
    return nothing;
}

static int directory_of(pid_t pid) {
    char path[32];
    snprintf(path, sizeof path, "/proc/%d", pid);
    return open(path, O_RDONLY | O_DIRECTORY);
}

// Sends signals by it until so many have found their process; how many have.
enum { SENT = 150, TRIES_MAX = 1000000 };
static int send_swapped(pid_t own, pid_t another) {
    int sent = 0;
    pthread_t swapper;
    swapped.at = dup(0);
    int from[] = {pidfd_open(own, 0), directory_of(another), directory_of(own), pidfd_open(another, 0)};
    memcpy(swapped.from, from, sizeof from);
    swapped.changes = true;
    pthread_create(&swapper, NULL, swap, NULL);
    for (int n = 0; sent < SENT && n < TRIES_MAX; n++)
        sent += send(swapped.at, SIGUSR1, NULL) == 0;
    swapped.changes = false;
    pthread_join(swapper, NULL);
    return sent;
}

// What a descriptor stood for when it was looked at does not count for what it stands for then.
static void signals_by_a_changing_descriptor(void) {
    skip_without_users();
    struct subject *alices = subject_of(ALICE), *others[] = {subject_of(BOB), subject_of(0)};
    for (int n = 0; n < 2; n++) {
        struct outcome made = AS(USER(ALICE), send_swapped(alices->pid, others[n]->pid));
        HOLDS(made.value == SENT);
        HOLDS(!strcmp(ask(others[n], "pending"), "0"));
    }
    HOLDS(!strcmp(ask(alices, "pending"), "1"));
    dismiss(alices);
}

static void is_still_the_process(void) {
    struct subject *subject = subject_of(getuid());
    int pidfd = pidfd_open(subject->pid, 0);
    char path[64], name[64] = "", said[32];
    GIVES(kill(subject->pid, SIGUSR2), 0);
    HOLDS(atoi(ask(subject, "await")) == SIGUSR2);
    snprintf(path, sizeof path, "/proc/%d/comm", subject->pid);
    FILE *comm = fopen(path, "r");
    HOLDS(comm && fgets(name, sizeof name, comm));
    if (comm)
        fclose(comm);
    if (place != SHADOWED)
        HOLDS(!strcmp(name, "conformance\n"));
    GIVES(setpriority(PRIO_PROCESS, subject->pid, 3), 0);
    snprintf(said, sizeof said, "%s", ask(subject, "nice"));
    HOLDS(!strcmp(said, "3"));
    close(pidfd);
    dismiss(subject);
}

static void tells_the_end(void) {
    struct subject *subject = subject_of(getuid());
    int pidfd = pidfd_open(subject->pid, 0);
    HOLDS(!ended(pidfd, 0));
    dismiss(subject);
    HOLDS(ended(pidfd, PATIENCE_MS));
    // Readable it is as a zombie already; that takes signals until its parent has seen it.
    for (int n = 0; n < PATIENCE_MS && send(pidfd, 0, NULL) == 0; n++)
        usleep(1000);
    FAILS(send(pidfd, 0, NULL), ESRCH);
    close(pidfd);
}

static void kills(void) {
    struct subject *subject = subject_of(getuid());
    int pidfd = pidfd_open(subject->pid, 0);
    GIVES(send(pidfd, SIGKILL, NULL), 0);
    HOLDS(ended(pidfd, PATIENCE_MS));
    HOLDS(!strcmp(ask(subject, "await"), "gone"));
    close(pidfd);
    dismiss(subject);
}

int hold_main(pid_t pid) {
    char line[64];
    int pidfd = pidfd_open(pid, 0);
    printf("%s\n", pidfd < 0 ? strerror(errno) : "held");
    while (fflush(stdout) == 0 && pidfd >= 0 && fgets(line, sizeof line, stdin)) {
        if (!strcmp(line, "send\n"))
            printf("%s\n", send(pidfd, SIGUSR1, NULL) ? strerror(errno) : "sent");
        else
            printf("%s\n", ended(pidfd, 2 * PATIENCE_MS) ? "ended" : "lives");
    }
    return 0;
}

const struct test_case pidfds[] = {
    {"pidfd_open", opens},
    {"pidfd_open of a thread", opens_no_thread},
    {"pidfd_open of nobody", opens_nobody},
    {"pidfd_send_signal arrives with its sender", signals_arrive},
    {"pidfd_send_signal keeps the order", signals_keep_their_order},
    {"pidfd_send_signal of another user", signals_of_another_user},
    {"pidfd_send_signal by a descriptor that changes", signals_by_a_changing_descriptor},
    {"a process with a pidfd is still itself", is_still_the_process},
    {"a pidfd tells the end", tells_the_end},
    {"SIGKILL by pidfd ends the process", kills},
    {NULL, NULL},
};
