// The process that the cases act on: it says who it is, then answers questions about itself, one a line.
//
//   await        waits for a signal (at most 10 s): number code pid uid value thread
//   await-thread the same, by its second thread
//   flood N      takes N signals of `conformance flood`: how many are missing, came twice, came out of order
//   pending      how many signals wait for it, or for its first thread
//   exit N       ends with this code
//   tell-parent N  sends its parent signal N
//   tell-parent-by-pidfd N  the same, by a pidfd
//   deathsig N   asks for signal N at its parent's end
//   hide         nobody may look into it any more
//   ids          pid, parent, group, session
//   setsid       begins a session of its own: its number
//   nice         nice value
//   affinity     the first 64 processors it may run on
//   policy       scheduling policy and priority
//   limit N      soft and hard limit of resource N
//   ioprio       I/O priority
#include "conformance.h"
#include <pthread.h>
#include <sched.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/wait.h>

static pid_t thread;
// Both threads meet here when a question is handed to the second one, and when that has answered.
static pthread_barrier_t turn;

static void answer_signal(void) {
    sigset_t all;
    siginfo_t info;
    struct timespec limit = {.tv_sec = 60};
    sigfillset(&all);
    // glibc's own hides SI_TKILL.
    int number = (int)syscall(SYS_rt_sigtimedwait, &all, &info, &limit, 8);
    if (number < 0)
        printf("none\n");
    else
        printf("%d %d %d %u %d %d\n", number, info.si_code, info.si_pid, info.si_uid, info.si_value.sival_int,
               gettid());
}

static void *second_thread(void *nothing) {
    thread = gettid();
    for (;;) {
        pthread_barrier_wait(&turn);
        pthread_barrier_wait(&turn);
        answer_signal();
    }
    return nothing;
}

static void ask_second_thread(void) {
    pthread_barrier_wait(&turn);
    pthread_barrier_wait(&turn);
}

static void answer_pending(void) {
    sigset_t set;
    int count = 0;
    sigpending(&set);
    for (int number = 1; number <= SIGRTMAX; number++)
        count += sigismember(&set, number) == 1;
    printf("%d\n", count);
}

static void answer_attribute(const char *line) {
    struct rlimit limit;
    struct sched_param param;
    unsigned long processors[128] = {0};
    int resource, number;
    if (!strcmp(line, "ids"))
        printf("%d %d %d %d\n", getpid(), getppid(), getpgid(0), getsid(0));
    else if (!strcmp(line, "setsid"))
        printf("%d\n", setsid());
    else if (sscanf(line, "exit %d", &number) == 1)
        exit(number);
    else if (sscanf(line, "tell-parent %d", &number) == 1)
        printf("%d\n", kill(getppid(), number));
    else if (sscanf(line, "tell-parent-by-pidfd %d", &number) == 1)
        printf("%ld\n", syscall(SYS_pidfd_send_signal, syscall(SYS_pidfd_open, getppid(), 0), number, NULL, 0));
    else if (sscanf(line, "deathsig %d", &number) == 1)
        printf("%d\n", prctl(PR_SET_PDEATHSIG, number));
    else if (!strcmp(line, "hide"))
        printf("%d\n", prctl(PR_SET_DUMPABLE, 0));
    else if (!strcmp(line, "nice"))
        printf("%d\n", getpriority(PRIO_PROCESS, 0));
    else if (!strcmp(line, "affinity") && syscall(SYS_sched_getaffinity, 0, sizeof processors, processors) > 0)
        printf("%lx\n", processors[0]);
    else if (!strcmp(line, "policy") && !sched_getparam(0, &param))
        printf("%d %d\n", sched_getscheduler(0), param.sched_priority);
    else if (sscanf(line, "limit %d", &resource) == 1 && !getrlimit(resource, &limit))
        printf("%lu %lu\n", (unsigned long)limit.rlim_cur, (unsigned long)limit.rlim_max);
    else if (!strcmp(line, "ioprio"))
        printf("%ld\n", syscall(SYS_ioprio_get, 1, 0));
    else
        printf("what?\n");
}

int subject_main(void) {
    char line[256];
    sigset_t all;
    pthread_t other;
    sigfillset(&all);
    sigprocmask(SIG_BLOCK, &all, NULL);
    pthread_barrier_init(&turn, NULL, 2);
    if (pthread_create(&other, NULL, second_thread, NULL))
        return 2;
    pthread_barrier_wait(&turn);
    printf("%d %d\n", getpid(), thread);
    while (fflush(stdout) == 0 && fgets(line, sizeof line, stdin)) {
        line[strcspn(line, "\n")] = 0;
        if (!strcmp(line, "await"))
            answer_signal();
        else if (!strcmp(line, "await-thread"))
            ask_second_thread();
        else if (!strcmp(line, "pending"))
            answer_pending();
        else if (!strncmp(line, "flood ", 6))
            answer_flood(atoi(line + 6));
        else
            answer_attribute(line);
    }
    return 0;
}

int fork_main(char **command) {
    pid_t child = fork();
    if (child == 0) {
        if (!*command)
            return subject_main();
        execvp(*command, command);
        return 127;
    }
    return child < 0 || waitpid(child, NULL, 0) < 0 ? 2 : 0;
}
