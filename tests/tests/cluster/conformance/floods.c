// Many queued signals, each with its number: how many arrive, how often, in which order.
#include "conformance.h"
#include <stdlib.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>

enum { PATIENCE_S = 60 };

static void be_interrupted(int number) { (void)number; }

// A timer that interrupts the sender at every moment of a call; 0 ends it.
static void interrupt_every(int us) {
    struct itimerval timer = {.it_interval.tv_usec = us, .it_value.tv_usec = us};
    setitimer(ITIMER_REAL, &timer, NULL);
}

static int queue(pid_t pid, int pidfd, int number) {
    if (pidfd < 0)
        return sigqueue(pid, FLOOD, (union sigval){.sival_int = number});
    siginfo_t info = {.si_signo = FLOOD, .si_code = SI_QUEUE};
    info.si_pid = getpid();
    info.si_uid = getuid();
    info.si_value.sival_int = number;
    return syscall(SYS_pidfd_send_signal, pidfd, FLOOD, &info, 0);
}

// Sends as many as each line says, numbered on from the last one, and answers when the last has gone.
int flood_main(pid_t pid, int by_pidfd) {
    char line[32];
    int sent = 0, pidfd = by_pidfd ? (int)syscall(SYS_pidfd_open, pid, 0) : -1;
    struct sigaction interrupted = {.sa_handler = be_interrupted};
    sigaction(SIGALRM, &interrupted, NULL);
    printf("ready\n");
    while (fflush(stdout) == 0 && fgets(line, sizeof line, stdin)) {
        interrupt_every(700);
        for (int last = sent + atoi(line); sent < last; sent++) {
            // Its queue is full: the receiver has to take some. Or nothing was sent yet when the timer came.
            while (queue(pid, pidfd, sent + 1) < 0 && (errno == EAGAIN || errno == EINTR))
                usleep(1000);
            if (errno == ESRCH)
                return 1;
        }
        interrupt_every(0);
        printf("sent\n");
    }
    return 0;
}

// Takes `count` of them, and says what did not come once and in order.
void answer_flood(int count) {
    char *seen = calloc(count + 1, 1);
    int missing = 0, doubled = 0, disordered = 0, last = 0, taken = 0;
    sigset_t flood;
    siginfo_t info;
    struct timespec limit = {.tv_sec = PATIENCE_S};
    sigemptyset(&flood);
    sigaddset(&flood, FLOOD);
    while (taken < count && sigtimedwait(&flood, &info, &limit) == FLOOD) {
        int number = info.si_value.sival_int;
        if (number < 1 || number > count)
            continue;
        disordered += number < last;
        last = number;
        if (seen[number]++)
            doubled++;
        else
            taken++;
    }
    // What comes once too often may come behind the last.
    limit.tv_sec = 0;
    while (sigtimedwait(&flood, &info, &limit) == FLOOD)
        doubled++;
    missing = count - taken;
    free(seen);
    printf("missing %d doubled %d disordered %d\n", missing, doubled, disordered);
}
