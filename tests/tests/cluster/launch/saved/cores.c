// Keeps binding itself and new threads to the CPUs that it had at its start, and prints on which they really run.
#define _GNU_SOURCE
#include <assert.h>
#include <errno.h>
#include <pthread.h>
#include <sched.h>
#include <stdio.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

static cpu_set_t first;

static void *check(void *unused) {
    cpu_set_t now;
    assert(!pthread_getaffinity_np(pthread_self(), sizeof now, &now) && CPU_EQUAL(&now, &first));
    assert(!sched_setaffinity(0, sizeof first, &first));
    assert(!sched_getaffinity(0, sizeof now, &now) && CPU_EQUAL(&now, &first));
    assert(!pthread_setaffinity_np(pthread_self(), sizeof first, &first));
    assert(!syscall(SYS_sched_setaffinity, 0, sizeof first, &first));
    assert(syscall(SYS_sched_getaffinity, 0, sizeof now, &now) > 0 && CPU_EQUAL(&now, &first));
    assert(syscall(SYS_sched_setaffinity, 0, sizeof now, NULL) == -1 && errno == EFAULT);
    assert(syscall(SYS_getpid) == getpid());
    printf("on %d\n", sched_getcpu()), fflush(stdout);
    return unused;
}

int main(void) {
    pthread_t thread;
    pthread_attr_t bound;
    prctl(PR_SET_PTRACER, PR_SET_PTRACER_ANY);
    sched_getaffinity(0, sizeof first, &first);
    pthread_attr_init(&bound), pthread_attr_setaffinity_np(&bound, sizeof first, &first);
    while (access("stop", F_OK)) {
        assert(!pthread_create(&thread, &bound, check, NULL) && !pthread_join(thread, NULL));
        usleep(50000);
    }
}
