// Calls the functions of the vDSO all the time, and checks them against the kernel. Prints a number ten times a
// second, and ends once the file "stop" exists.
#define _GNU_SOURCE
#include <assert.h>
#include <sched.h>
#include <stdio.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static long long nanoseconds(clockid_t clock, int asks_kernel) {
    struct timespec now;
    assert((asks_kernel ? syscall(SYS_clock_gettime, clock, &now) : clock_gettime(clock, &now)) == 0);
    return now.tv_sec * 1000000000LL + now.tv_nsec;
}

int main(void) {
    long long last = 0, printed = 0, used = 0;
    for (long count = 0;;) {
        long long now = nanoseconds(CLOCK_MONOTONIC, 0);
        if (now < last) return fprintf(stderr, "the clock has gone back from %lld to %lld\n", last, now);
        assert(sched_getcpu() >= 0);
        last = now;
        for (volatile int work = 0; work < 100; work++) {}
        if (now - printed < 100000000) continue;
        printed = now;
        assert(now <= nanoseconds(CLOCK_MONOTONIC, 1));
        long long before = nanoseconds(CLOCK_REALTIME, 1) / 1000000000;
        long long spent = nanoseconds(CLOCK_PROCESS_CPUTIME_ID, 0);
        struct timeval day;
        assert(gettimeofday(&day, NULL) == 0 && day.tv_sec >= before && time(NULL) >= before - 1 && spent >= used);
        used = spent;
        printf("%ld\n", ++count);
        fflush(stdout);
        if (access("stop", F_OK) == 0) return 0;
    }
}
