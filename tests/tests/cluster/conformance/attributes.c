// What a process is to the kernel: its group and session, priorities, processors, limits; and who may see and set them.
#include "conformance.h"
#include <linux/kcmp.h>
#include <pthread.h>
#include <sched.h>
#include <stdint.h>
#include <sys/ptrace.h>
#include <sys/resource.h>
#include <sys/uio.h>

enum { WHO_PROCESS = 1, WHO_USER = 3, CLASS_SHIFT = 13, CLASS_RT = 1, CLASS_BE = 2 };

static long ioprio_get(int which, int who) { return syscall(SYS_ioprio_get, which, who); }
static long ioprio_set(int which, int who, int value) { return syscall(SYS_ioprio_set, which, who, value); }

// The subject itself says this of itself.
#define SAYS(subject, question, wanted)                                                                      \
    do {                                                                                                     \
        const char *said_ = ask(subject, question);                                                          \
        if (strcmp(said_, wanted))                                                                           \
            note("line %d: the subject says %s \"%s\", not \"%s\"", __LINE__, question, said_, wanted);      \
    } while (0)

static void group_and_session(void) {
    struct subject *subject = subject_of(getuid());
    int pid, parent, group, session;
    sscanf(ask(subject, "ids"), "%d %d %d %d", &pid, &parent, &group, &session);
    if (place == SHADOWED) {
        // It is a child of ours.
        GIVES(getpgid(subject->pid), getpgid(0));
        GIVES(getsid(subject->pid), getsid(0));
    } else {
        GIVES(getpgid(subject->pid), group);
        GIVES(getsid(subject->pid), session);
    }
    FAILS(getpgid(nobody()), ESRCH);
    FAILS(getsid(nobody()), ESRCH);
}

static void session_of_its_own(void) {
    struct subject *subject = subject_of(getuid());
    char own[16];
    snprintf(own, sizeof own, "%d", subject->pid);
    SAYS(subject, "setsid", own);
    GIVES(getpgid(subject->pid), subject->pid);
    GIVES(getsid(subject->pid), subject->pid);
    dismiss(subject);
}

static void group_and_session_of_another_user(void) {
    skip_without_users();
    struct subject *roots = subject_of(0);
    GIVES_AS(ALICE, getpgid(roots->pid), getpgid(roots->pid));
    GIVES_AS(ALICE, getsid(roots->pid), getsid(roots->pid));
}

static void nice_values(void) {
    struct subject *subject = subject_of(getuid());
    GIVES(getpriority(PRIO_PROCESS, subject->pid), 0);
    GIVES(setpriority(PRIO_PROCESS, subject->pid, 5), 0);
    SAYS(subject, "nice", "5");
    GIVES(getpriority(PRIO_PROCESS, subject->pid), 5);
    GIVES(setpriority(PRIO_PROCESS, subject->pid, 1000), 0);
    SAYS(subject, "nice", "19");
    FAILS(getpriority(9, subject->pid), EINVAL);
    FAILS(setpriority(9, subject->pid, 1), EINVAL);
    FAILS(getpriority(PRIO_PROCESS, nobody()), ESRCH);
    FAILS(setpriority(PRIO_PROCESS, nobody(), 1), ESRCH);
    FAILS(setpriority(PRIO_PROCESS, -1, 1), ESRCH);
    // None of it was meant for oneself.
    GIVES(getpriority(PRIO_PROCESS, 0), 0);
    // Back it goes only with rights.
    dismiss(subject);
}

// The root of a user namespace may not raise a priority.
static bool skips_without_priorities(void) {
    if (setpriority(PRIO_PROCESS, 0, -1) != 0) {
        skipped = "no right to raise a priority";
        return true;
    }
    GIVES(setpriority(PRIO_PROCESS, 0, 0), 0);
    return false;
}

static void nice_values_of_another_user(void) {
    skip_without_users();
    if (skips_without_priorities())
        return;
    struct subject *roots = subject_of(0), *alices = subject_of(ALICE), *bobs = subject_of(BOB);
    FAILS_AS(ALICE, setpriority(PRIO_PROCESS, roots->pid, 5), EPERM);
    FAILS_AS(ALICE, setpriority(PRIO_PROCESS, bobs->pid, 5), EPERM);
    GIVES_AS(ALICE, getpriority(PRIO_PROCESS, bobs->pid), 0);
    GIVES_AS(ALICE, setpriority(PRIO_PROCESS, alices->pid, 5), 0);
    SAYS(alices, "nice", "5");
    FAILS_AS(ALICE, setpriority(PRIO_PROCESS, alices->pid, 3), EACCES);
    GIVES(setpriority(PRIO_PROCESS, alices->pid, 0), 0);
    SAYS(roots, "nice", "0");
    SAYS(bobs, "nice", "0");
}

// The effective user id counts here, and CAP_SYS_NICE, not that the user is root.
static void nice_values_by_credentials(void) {
    skip_without_users();
    if (skips_without_priorities())
        return;
    struct subject *alices = subject_of(ALICE), *bobs = subject_of(BOB);
    struct who alice_as_bob = {.real = ALICE, .effective = BOB, .saved = ALICE};
    GIVES_BY(alice_as_bob, setpriority(PRIO_PROCESS, bobs->pid, 2), 0);
    FAILS_BY(alice_as_bob, setpriority(PRIO_PROCESS, alices->pid, 2), EPERM);
    FAILS_BY(WEAK_ROOT, setpriority(PRIO_PROCESS, bobs->pid, 4), EPERM);
    SAYS(bobs, "nice", "2");
    GIVES(setpriority(PRIO_PROCESS, bobs->pid, 0), 0);
    SAYS(alices, "nice", "0");
}

// All that a user has, wherever it runs; the caller as well.
static void priorities_of_a_user(void) {
    skip_without_users();
    if (skips_without_priorities())
        return;
    struct subject *alices = subject_of(ALICE), *bobs = subject_of(BOB);
    GIVES(setpriority(PRIO_USER, ALICE, 4), 0);
    SAYS(alices, "nice", "4");
    SAYS(bobs, "nice", "0");
    GIVES(getpriority(PRIO_USER, ALICE), 4);
    FAILS_AS(BOB, setpriority(PRIO_USER, ALICE, 12), EPERM);
    GIVES_AS(ALICE, setpriority(PRIO_USER, ALICE, 6), 0);
    SAYS(alices, "nice", "6");
    int best_effort = CLASS_BE << CLASS_SHIFT | 2;
    GIVES(ioprio_set(WHO_USER, ALICE, best_effort), 0);
    GIVES(ioprio_get(WHO_PROCESS, alices->pid), best_effort);
    GIVES(ioprio_get(WHO_USER, ALICE), best_effort);
    GIVES(setpriority(PRIO_USER, ALICE, 0), 0);
    dismiss(alices);
    FAILS(getpriority(PRIO_USER, ALICE), ESRCH);
    FAILS(setpriority(PRIO_USER, ALICE, 1), ESRCH);
}

static void processors(void) {
    struct subject *subject = subject_of(getuid());
    unsigned long before[128] = {0}, first[128] = {1}, none[128] = {0}, now[128];
    long size = syscall(SYS_sched_getaffinity, 0, sizeof now, now);
    char said[32];
    GIVES(syscall(SYS_sched_getaffinity, subject->pid, sizeof before, before), size);
    snprintf(said, sizeof said, "%lx", before[0]);
    SAYS(subject, "affinity", said);
    GIVES(syscall(SYS_sched_setaffinity, subject->pid, sizeof first, first), 0);
    SAYS(subject, "affinity", "1");
    // As taskset(1) asks: with no more than the kernel gives.
    GIVES(syscall(SYS_sched_getaffinity, subject->pid, size, now), size);
    HOLDS(now[0] == 1);
    // Behind what the kernel gives back nothing changes.
    memset(now, 0x55, sizeof now);
    GIVES(syscall(SYS_sched_getaffinity, subject->pid, sizeof now, now), size);
    HOLDS(now[0] == 1 && (size == sizeof now || ((unsigned char *)now)[size] == 0x55));
    GIVES(syscall(SYS_sched_setaffinity, subject->pid, sizeof before[0], before), 0);
    SAYS(subject, "affinity", said);
    FAILS(syscall(SYS_sched_setaffinity, subject->pid, sizeof none, none), EINVAL);
    FAILS(syscall(SYS_sched_setaffinity, subject->pid, sizeof none, NULL), EFAULT);
    FAILS(syscall(SYS_sched_setaffinity, subject->pid, sizeof none, (void *)8), EFAULT);
    FAILS(syscall(SYS_sched_getaffinity, subject->pid, 0, now), EINVAL);
    FAILS(syscall(SYS_sched_getaffinity, subject->pid, 9, now), EINVAL);
    FAILS(syscall(SYS_sched_getaffinity, subject->pid, sizeof now, NULL), EFAULT);
    FAILS(syscall(SYS_sched_getaffinity, nobody(), sizeof now, now), ESRCH);
    FAILS(syscall(SYS_sched_setaffinity, nobody(), sizeof first, first), ESRCH);
}

static void processors_of_a_thread(void) {
    if (place == SHADOWED) {
        skipped = "a number of its own node";
        return;
    }
    struct subject *subject = subject_of(getuid());
    cpu_set_t first, all;
    CPU_ZERO(&first);
    CPU_SET(0, &first);
    GIVES(sched_getaffinity(subject->thread, sizeof all, &all), 0);
    GIVES(sched_setaffinity(subject->thread, sizeof first, &first), 0);
    cpu_set_t now;
    GIVES(sched_getaffinity(subject->thread, sizeof now, &now), 0);
    HOLDS(CPU_EQUAL(&now, &first));
    GIVES(sched_getaffinity(subject->pid, sizeof now, &now), 0);
    HOLDS(CPU_EQUAL(&now, &all));
    GIVES(sched_setaffinity(subject->thread, sizeof all, &all), 0);
}

static void processors_of_another_user(void) {
    skip_without_users();
    struct subject *roots = subject_of(0), *alices = subject_of(ALICE);
    cpu_set_t all;
    GIVES(sched_getaffinity(roots->pid, sizeof all, &all), 0);
    GIVES_AS(ALICE, sched_getaffinity(roots->pid, sizeof all, &all), 0);
    FAILS_AS(ALICE, sched_setaffinity(roots->pid, sizeof all, &all), EPERM);
    GIVES_AS(ALICE, sched_setaffinity(alices->pid, sizeof all, &all), 0);
}

static void scheduling(void) {
    struct subject *subject = subject_of(getuid());
    struct sched_param none = {0}, five = {.sched_priority = 5}, now = {.sched_priority = 77};
    GIVES(sched_getscheduler(subject->pid), SCHED_OTHER);
    GIVES(sched_setscheduler(subject->pid, SCHED_BATCH, &none), 0);
    SAYS(subject, "policy", "3 0");
    GIVES(sched_getscheduler(subject->pid), SCHED_BATCH);
    GIVES(sched_getparam(subject->pid, &now), 0);
    HOLDS(now.sched_priority == 0);
    GIVES(sched_setparam(subject->pid, &none), 0);
    FAILS(sched_setparam(subject->pid, &five), EINVAL);
    FAILS(sched_setscheduler(subject->pid, SCHED_BATCH, &five), EINVAL);
    FAILS(sched_setscheduler(subject->pid, 99, &none), EINVAL);
    FAILS(sched_setscheduler(subject->pid, SCHED_BATCH, NULL), EINVAL);
    FAILS(sched_setscheduler(subject->pid, SCHED_BATCH, (void *)8), EFAULT);
    FAILS(sched_getparam(subject->pid, NULL), EINVAL);
    FAILS(sched_getparam(subject->pid, (void *)8), EFAULT);
    GIVES(sched_setscheduler(subject->pid, SCHED_OTHER, &none), 0);
    SAYS(subject, "policy", "0 0");
    FAILS(sched_getscheduler(nobody()), ESRCH);
    FAILS(sched_setscheduler(nobody(), SCHED_OTHER, &none), ESRCH);
    FAILS(sched_getparam(nobody(), &now), ESRCH);
    FAILS(sched_setparam(nobody(), &none), ESRCH);
}

static void scheduling_of_another_user(void) {
    skip_without_users();
    struct subject *roots = subject_of(0), *alices = subject_of(ALICE);
    struct sched_param none = {0}, one = {.sched_priority = 1};
    FAILS_AS(ALICE, sched_setscheduler(roots->pid, SCHED_BATCH, &none), EPERM);
    FAILS_AS(ALICE, sched_setscheduler(alices->pid, SCHED_RR, &one), EPERM);
    GIVES_AS(ALICE, sched_setscheduler(alices->pid, SCHED_BATCH, &none), 0);
    GIVES_AS(ALICE, sched_setscheduler(alices->pid, SCHED_OTHER, &none), 0);
    GIVES_AS(ALICE, sched_getscheduler(roots->pid), SCHED_OTHER);
    FAILS_AS(ALICE, sched_setparam(roots->pid, &none), EPERM);
    GIVES_AS(ALICE, sched_setparam(alices->pid, &none), 0);
    GIVES_AS(ALICE, sched_getparam(roots->pid, &one), 0);
    GIVES_AS(ALICE, sched_rr_get_interval(roots->pid, &(struct timespec){0}), 0);
}

struct attributes {
    uint32_t size, policy;
    uint64_t flags;
    int32_t nice;
    uint32_t priority;
    uint64_t runtime, deadline, period;
};

static void scheduling_attributes(void) {
    struct subject *subject = subject_of(getuid());
    struct attributes now, set = {.size = sizeof set, .policy = SCHED_OTHER, .nice = 7};
    GIVES(syscall(SYS_sched_setattr, subject->pid, &set, 0), 0);
    SAYS(subject, "nice", "7");
    GIVES(syscall(SYS_sched_getattr, subject->pid, &now, sizeof now, 0), 0);
    HOLDS(now.size >= sizeof now && now.policy == SCHED_OTHER && now.nice == 7);
    FAILS(syscall(SYS_sched_setattr, subject->pid, &set, 1), EINVAL);
    FAILS(syscall(SYS_sched_setattr, subject->pid, NULL, 0), EINVAL);
    FAILS(syscall(SYS_sched_setattr, subject->pid, (void *)8, 0), EFAULT);
    FAILS(syscall(SYS_sched_getattr, subject->pid, &now, 4, 0), EINVAL);
    FAILS(syscall(SYS_sched_getattr, subject->pid, &now, 1 << 20, 0), EINVAL);
    FAILS(syscall(SYS_sched_getattr, subject->pid, (void *)8, sizeof now, 0), EFAULT);
    FAILS(syscall(SYS_sched_getattr, nobody(), &now, sizeof now, 0), ESRCH);
    FAILS(syscall(SYS_sched_setattr, nobody(), &set, 0), ESRCH);
    dismiss(subject);
}

static void scheduling_attributes_of_another_user(void) {
    skip_without_users();
    struct subject *roots = subject_of(0), *alices = subject_of(ALICE);
    struct attributes now, set = {.size = sizeof set, .policy = SCHED_OTHER, .nice = 6};
    FAILS_AS(ALICE, syscall(SYS_sched_setattr, roots->pid, &set, 0), EPERM);
    GIVES_AS(ALICE, syscall(SYS_sched_getattr, roots->pid, &now, sizeof now, 0), 0);
    GIVES_AS(ALICE, syscall(SYS_sched_setattr, alices->pid, &set, 0), 0);
    SAYS(alices, "nice", "6");
    set.nice = 2;
    FAILS_AS(ALICE, syscall(SYS_sched_setattr, alices->pid, &set, 0), EPERM);
    dismiss(alices);
}

static void round_robin_interval(void) {
    struct subject *subject = subject_of(getuid());
    struct timespec interval = {.tv_sec = -1, .tv_nsec = -1};
    GIVES(sched_rr_get_interval(subject->pid, &interval), 0);
    HOLDS(interval.tv_sec == 0 && interval.tv_nsec >= 0);
    FAILS(sched_rr_get_interval(subject->pid, (void *)8), EFAULT);
    FAILS(sched_rr_get_interval(nobody(), &interval), ESRCH);
}

// As a plain number, or as nothing.
static long limit_of(pid_t pid, int resource, const struct rlimit *new, struct rlimit *old) {
    return syscall(SYS_prlimit64, pid, resource, new, old);
}

static void limits(void) {
    struct subject *subject = subject_of(getuid());
    struct rlimit before, now, set = {.rlim_cur = 100, .rlim_max = 200}, wrong = {.rlim_cur = 2, .rlim_max = 1};
    char said[64];
    GIVES(limit_of(subject->pid, RLIMIT_NOFILE, NULL, &before), 0);
    snprintf(said, sizeof said, "%lu %lu", (unsigned long)before.rlim_cur, (unsigned long)before.rlim_max);
    SAYS(subject, "limit 7", said);
    GIVES(limit_of(subject->pid, RLIMIT_NOFILE, &set, &now), 0);
    HOLDS(!memcmp(&now, &before, sizeof now));
    SAYS(subject, "limit 7", "100 200");
    FAILS(limit_of(subject->pid, RLIMIT_NOFILE, &wrong, NULL), EINVAL);
    FAILS(limit_of(subject->pid, 99, NULL, &now), EINVAL);
    FAILS(limit_of(subject->pid, RLIMIT_NOFILE, (void *)8, NULL), EFAULT);
    FAILS(limit_of(subject->pid, RLIMIT_NOFILE, NULL, (void *)8), EFAULT);
    GIVES(limit_of(subject->pid, RLIMIT_NOFILE, NULL, NULL), 0);
    SAYS(subject, "limit 7", "100 200");
    FAILS(limit_of(nobody(), RLIMIT_NOFILE, NULL, &now), ESRCH);
    dismiss(subject);
}

static void limits_of_another_user(void) {
    skip_without_users();
    struct subject *roots = subject_of(0), *alices = subject_of(ALICE);
    struct rlimit now, set = {.rlim_cur = 50, .rlim_max = 60}, more = {.rlim_cur = 50, .rlim_max = 70};
    FAILS_AS(ALICE, limit_of(roots->pid, RLIMIT_NOFILE, NULL, &now), EPERM);
    FAILS_AS(ALICE, limit_of(roots->pid, RLIMIT_NOFILE, &set, NULL), EPERM);
    GIVES_AS(ALICE, limit_of(alices->pid, RLIMIT_NOFILE, &set, NULL), 0);
    FAILS_AS(ALICE, limit_of(alices->pid, RLIMIT_NOFILE, &more, NULL), EPERM);
    SAYS(alices, "limit 7", "50 60");
    // All three ids of the target must be the caller's real one.
    struct who bob_as_alice = {.real = BOB, .effective = ALICE, .saved = BOB};
    FAILS_BY(bob_as_alice, limit_of(alices->pid, RLIMIT_NOFILE, NULL, &now), EPERM);
    dismiss(alices);
}

static volatile bool flips;
static volatile struct rlimit flipped;
static volatile struct attributes flipped_attributes = {.size = sizeof flipped_attributes, .policy = SCHED_OTHER};

static void *flip(void *nothing) {
    while (flips) {
        flipped.rlim_max = 60;
        flipped_attributes.nice = 5;
        flipped.rlim_max = 1000000;
        flipped_attributes.nice = -5;
    }
    return nothing;
}

static long set_flipped_limit(pid_t pid) {
    return limit_of(pid, RLIMIT_NOFILE, (const struct rlimit *)&flipped, NULL);
}

static long set_flipped_attributes(pid_t pid) { return syscall(SYS_sched_setattr, pid, &flipped_attributes, 0); }

// A thread changes what is asked for while it is looked at: what is refused is never set.
static bool race(long (*set)(pid_t), pid_t pid) {
    pthread_t flipper;
    flipped = (struct rlimit){.rlim_cur = 50, .rlim_max = 60};
    flipped_attributes.nice = 5;
    flips = true;
    pthread_create(&flipper, NULL, flip, NULL);
    bool good = true;
    for (int left = getenv("SSI_TEST_LONG") ? 300 : 75; left > 0; left--)
        good &= set(pid) == 0 || errno == EPERM;
    flips = false;
    pthread_join(flipper, NULL);
    return good;
}

static void what_is_set_is_read_once(void) {
    skip_without_users();
    struct subject *alices = subject_of(ALICE);
    struct rlimit set = {.rlim_cur = 50, .rlim_max = 60};
    GIVES_AS(ALICE, limit_of(alices->pid, RLIMIT_NOFILE, &set, NULL), 0);
    GIVES_AS(ALICE, race(set_flipped_limit, alices->pid), true);
    SAYS(alices, "limit 7", "50 60");
    GIVES_AS(ALICE, setpriority(PRIO_PROCESS, alices->pid, 5), 0);
    GIVES_AS(ALICE, race(set_flipped_attributes, alices->pid), true);
    SAYS(alices, "nice", "5");
    dismiss(alices);
}

static void io_priority(void) {
    struct subject *subject = subject_of(getuid());
    int best_effort = CLASS_BE << CLASS_SHIFT | 3;
    char said[16];
    GIVES(ioprio_set(WHO_PROCESS, subject->pid, best_effort), 0);
    snprintf(said, sizeof said, "%d", best_effort);
    SAYS(subject, "ioprio", said);
    GIVES(ioprio_get(WHO_PROCESS, subject->pid), best_effort);
    FAILS(ioprio_set(WHO_PROCESS, subject->pid, 7 << CLASS_SHIFT), EINVAL);
    FAILS(ioprio_set(9, subject->pid, best_effort), EINVAL);
    FAILS(ioprio_get(9, subject->pid), EINVAL);
    FAILS(ioprio_get(WHO_PROCESS, nobody()), ESRCH);
    FAILS(ioprio_set(WHO_PROCESS, nobody(), best_effort), ESRCH);
}

static void io_priority_of_another_user(void) {
    skip_without_users();
    struct subject *roots = subject_of(0), *alices = subject_of(ALICE);
    int best_effort = CLASS_BE << CLASS_SHIFT | 6;
    FAILS_AS(ALICE, ioprio_set(WHO_PROCESS, roots->pid, best_effort), EPERM);
    FAILS_AS(ALICE, ioprio_set(WHO_PROCESS, alices->pid, CLASS_RT << CLASS_SHIFT), EPERM);
    GIVES_AS(ALICE, ioprio_set(WHO_PROCESS, alices->pid, best_effort), 0);
    GIVES_AS(ALICE, ioprio_get(WHO_PROCESS, alices->pid), best_effort);
}

// What works on one node only says that the process is another's. A shadow of this node is looked at itself.
static void both_on_one_node(void) {
    struct subject *subject = subject_of(getuid());
    char byte, *address = &byte;
    struct iovec here = {&byte, 1}, there = {address, 1};
    FAILS(syscall(SYS_process_vm_readv, nobody(), &here, 1, &there, 1, 0), ESRCH);
    FAILS(syscall(SYS_kcmp, getpid(), nobody(), KCMP_FILES, 0, 0), ESRCH);
    FAILS(ptrace(PTRACE_SEIZE, nobody(), 0, 0), ESRCH);
    if (place != LOCAL)
        FAILS(ptrace(PTRACE_SEIZE, subject->pid, 0, 0), EREMOTE);
    if (place == LOCAL || place == SHADOWED)
        return;
    FAILS(syscall(SYS_process_vm_readv, subject->pid, &here, 1, &there, 1, 0), EREMOTE);
    FAILS(syscall(SYS_process_vm_writev, subject->pid, &here, 1, &there, 1, 0), EREMOTE);
    FAILS(syscall(SYS_kcmp, getpid(), subject->pid, KCMP_FILES, 0, 0), EREMOTE);
    FAILS(syscall(SYS_kcmp, subject->pid, getpid(), KCMP_FILES, 0, 0), EREMOTE);
    FAILS(ptrace(PTRACE_ATTACH, subject->pid, 0, 0), EREMOTE);
    FAILS(syscall(SYS_move_pages, subject->pid, 0, NULL, NULL, NULL, 0), EREMOTE);
}

const struct test_case attributes[] = {
    {"getpgid and getsid", group_and_session},
    {"getpgid and getsid after setsid", session_of_its_own},
    {"getpgid and getsid of another user's process", group_and_session_of_another_user},
    {"getpriority and setpriority", nice_values},
    {"setpriority of another user's process", nice_values_of_another_user},
    {"setpriority by effective id and capability", nice_values_by_credentials},
    {"setpriority and ioprio_set of a user", priorities_of_a_user},
    {"sched_getaffinity and sched_setaffinity", processors},
    {"sched_setaffinity of a thread", processors_of_a_thread},
    {"sched_setaffinity of another user's process", processors_of_another_user},
    {"sched_{get,set}{scheduler,param}", scheduling},
    {"sched_{get,set}{scheduler,param} of another user's process", scheduling_of_another_user},
    {"sched_getattr and sched_setattr", scheduling_attributes},
    {"sched_getattr and sched_setattr of another user's process", scheduling_attributes_of_another_user},
    {"sched_rr_get_interval", round_robin_interval},
    {"prlimit", limits},
    {"prlimit of another user's process", limits_of_another_user},
    {"prlimit and sched_setattr read once what they set", what_is_set_is_read_once},
    {"ioprio_get and ioprio_set", io_priority},
    {"ioprio_set of another user's process", io_priority_of_another_user},
    {"ptrace, process_vm_readv, kcmp", both_on_one_node},
    {NULL, NULL},
};
