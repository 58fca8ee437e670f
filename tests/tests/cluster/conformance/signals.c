// Signals: who gets them, who may send them, and what the receiver is told.
#include "conformance.h"
#include <pthread.h>

// What the kernel makes of SI_USER and SI_TKILL arrives from another node as SI_QUEUE: nobody may claim those two.
static bool is_code(int code, int native) { return code == native || (place != LOCAL && code == SI_QUEUE); }

// The next signal that the subject gets is this one, from `sender`.
static void arrives(struct subject *subject, int number, int native, pid_t sender, uid_t uid) {
    int got = 0, code = 0, pid = 0, value = 0, thread = 0;
    unsigned from = 0;
    const char *answer = ask(subject, "await");
    int fields = sscanf(answer, "%d %d %d %u %d %d", &got, &code, &pid, &from, &value, &thread);
    if (fields != 6 || got != number || !is_code(code, native) || pid != sender || from != uid)
        note("signal %d of process %d, user %u: the subject got \"%s\"", number, sender, uid, answer);
}

static void kill_asks_only(void) {
    GIVES(kill(subject_of(getuid())->pid, 0), 0);
    HOLDS(!strcmp(ask(subject_of(getuid()), "pending"), "0"));
}

static void kill_arrives(void) {
    struct subject *subject = subject_of(getuid());
    GIVES(kill(subject->pid, SIGUSR1), 0);
    arrives(subject, SIGUSR1, SI_USER, getpid(), getuid());
}

static void kill_of_nobody(void) {
    FAILS(kill(nobody(), 0), ESRCH);
    FAILS(kill(nobody(), SIGTERM), ESRCH);
    FAILS(kill(nobody(), 65), ESRCH);
}

static void kill_with_no_signal(void) {
    FAILS(kill(subject_of(getuid())->pid, 65), EINVAL);
    FAILS(kill(subject_of(getuid())->pid, -1), EINVAL);
}

static void kill_of_another_user(void) {
    skip_without_users();
    struct subject *roots = subject_of(0), *alices = subject_of(ALICE), *bobs = subject_of(BOB);
    FAILS_AS(ALICE, kill(roots->pid, 0), EPERM);
    FAILS_AS(ALICE, kill(bobs->pid, SIGKILL), EPERM);
    GIVES_AS(ALICE, kill(alices->pid, 0), 0);
    GIVES(kill(alices->pid, SIGUSR2), 0);
    arrives(alices, SIGUSR2, SI_USER, getpid(), 0);
}

// Each way to send one, to a process and to its second thread.
static void every_call_as_another_user(void) {
    skip_without_users();
    siginfo_t info = {.si_code = SI_QUEUE, .si_pid = getpid()};
    uid_t owners[] = {0, BOB, ALICE};
    for (int n = 0; n < 3; n++) {
        struct subject *subject = subject_of(owners[n]);
        pid_t pid = subject->pid, thread = subject->thread;
        struct outcome made[] = {
            AS(USER(ALICE), kill(pid, SIGUSR1)),
            AS(USER(ALICE), kill(thread, SIGUSR1)),
            AS(USER(ALICE), syscall(SYS_tkill, pid, SIGUSR1)),
            AS(USER(ALICE), syscall(SYS_tkill, thread, SIGUSR1)),
            AS(USER(ALICE), syscall(SYS_tgkill, pid, pid, SIGUSR1)),
            AS(USER(ALICE), syscall(SYS_tgkill, pid, thread, SIGUSR1)),
            AS(USER(ALICE), syscall(SYS_rt_sigqueueinfo, pid, SIGRTMIN, &info)),
            AS(USER(ALICE), syscall(SYS_rt_tgsigqueueinfo, pid, thread, SIGRTMIN, &info)),
            // Nothing is sent, and the answer is the same.
            AS(USER(ALICE), kill(pid, 0)),
        };
        for (unsigned way = 0; way < sizeof made / sizeof *made; way++)
            if (made[way].value != (owners[n] == ALICE ? 0 : -1) || (made[way].value && made[way].error != EPERM))
                note("way %u to user %u's process gave %ld (%s)", way, owners[n], made[way].value,
                     strerror(made[way].error));
        if (owners[n] != ALICE)
            HOLDS(!strcmp(ask(subject, "pending"), "0"));
        else
            dismiss(subject);
    }
}

static void kill_kills(void) {
    struct subject *subject = subject_of(getuid());
    pid_t pid = subject->pid;
    GIVES(kill(pid, SIGKILL), 0);
    HOLDS(!strcmp(ask(subject, "await"), "gone"));
    dismiss(subject);
    FAILS(kill(pid, 0), ESRCH);
}

static void tkill_arrives(void) {
    struct subject *subject = subject_of(getuid());
    GIVES(syscall(SYS_tkill, subject->pid, SIGUSR1), 0);
    arrives(subject, SIGUSR1, SI_TKILL, getpid(), getuid());
    FAILS(syscall(SYS_tkill, nobody(), 0), ESRCH);
    FAILS(syscall(SYS_tkill, -subject->pid, SIGUSR1), EINVAL);
    FAILS(syscall(SYS_tkill, subject->pid, 65), EINVAL);
}

static void tgkill_arrives(void) {
    struct subject *subject = subject_of(getuid());
    GIVES(syscall(SYS_tgkill, subject->pid, subject->pid, SIGUSR1), 0);
    arrives(subject, SIGUSR1, SI_TKILL, getpid(), getuid());
    FAILS(syscall(SYS_tgkill, nobody(), nobody(), 0), ESRCH);
    FAILS(syscall(SYS_tgkill, subject->pid, 0, SIGUSR1), EINVAL);
    FAILS(syscall(SYS_tgkill, subject->pid, subject->pid, 65), EINVAL);
}

// What is meant for one thread no other one gets.
static void one_thread_gets_it(void) {
    struct subject *subject = subject_of(getuid());
    siginfo_t info = {.si_code = SI_QUEUE, .si_pid = getpid(), .si_uid = getuid()};
    int got = 0, code, pid, value, thread = 0;
    unsigned uid;
    GIVES(syscall(SYS_tgkill, subject->pid, subject->thread, SIGUSR1), 0);
    HOLDS(!strcmp(ask(subject, "pending"), "0"));
    const char *answer = ask(subject, "await-thread");
    sscanf(answer, "%d %d %d %u %d %d", &got, &code, &pid, &uid, &value, &thread);
    if (got != SIGUSR1 || !is_code(code, SI_TKILL) || pid != getpid() || thread != subject->thread)
        note("the thread %d got \"%s\"", subject->thread, answer);
    GIVES(syscall(SYS_tkill, subject->thread, 0), 0);
    FAILS(syscall(SYS_tgkill, subject->thread, subject->thread, SIGUSR1), ESRCH);
    FAILS(syscall(SYS_tgkill, getpid(), subject->thread, SIGUSR1), ESRCH);
    FAILS(syscall(SYS_tgkill, subject->pid, getpid(), SIGUSR1), ESRCH);
    FAILS(syscall(SYS_tgkill, subject->pid, nobody(), SIGUSR1), ESRCH);
    GIVES(syscall(SYS_tkill, subject->thread, SIGHUP), 0);
    HOLDS(!strcmp(ask(subject, "pending"), "0"));
    HOLDS(atoi(ask(subject, "await-thread")) == SIGHUP);
    // For kill a thread's number is its process's.
    GIVES(kill(subject->thread, SIGUSR2), 0);
    HOLDS(atoi(ask(subject, "await")) == SIGUSR2);
    info.si_value.sival_int = 4712;
    GIVES(syscall(SYS_rt_tgsigqueueinfo, subject->pid, subject->thread, SIGRTMIN + 4, &info), 0);
    HOLDS(!strcmp(ask(subject, "pending"), "0"));
    sscanf(ask(subject, "await-thread"), "%d %d %d %u %d %d", &got, &code, &pid, &uid, &value, &thread);
    HOLDS(got == SIGRTMIN + 4 && value == 4712 && thread == subject->thread);
}

static void sigqueue_arrives(void) {
    struct subject *subject = subject_of(getuid());
    union sigval value = {.sival_int = 4711};
    int got = 0, code = 0, pid = 0, told = 0;
    unsigned uid = 0;
    GIVES(sigqueue(subject->pid, SIGRTMIN + 1, value), 0);
    const char *answer = ask(subject, "await");
    sscanf(answer, "%d %d %d %u %d", &got, &code, &pid, &uid, &told);
    if (got != SIGRTMIN + 1 || code != SI_QUEUE || pid != getpid() || uid != getuid() || told != 4711)
        note("the subject got \"%s\"", answer);
    FAILS(sigqueue(nobody(), SIGRTMIN, value), ESRCH);
    FAILS(sigqueue(subject->pid, 65, value), EINVAL);
}

static void sigqueue_cannot_claim(void) {
    struct subject *subject = subject_of(getuid());
    int codes[] = {SI_USER, SI_KERNEL, SI_TKILL, CLD_EXITED};
    for (int n = 0; n < 4; n++) {
        siginfo_t info = {.si_code = codes[n], .si_pid = 1};
        FAILS(syscall(SYS_rt_sigqueueinfo, subject->pid, SIGUSR1, &info), EPERM);
        FAILS(syscall(SYS_rt_tgsigqueueinfo, subject->pid, subject->pid, SIGUSR1, &info), EPERM);
    }
    HOLDS(!strcmp(ask(subject, "pending"), "0"));
}

static volatile bool flips;
static siginfo_t flipped;

static void *flip(void *nothing) {
    while (flips) {
        flipped.si_code = flipped.si_code == SI_QUEUE ? SI_KERNEL : SI_QUEUE;
        flipped.si_pid = flipped.si_pid == 1 ? getpid() : 1;
    }
    return nothing;
}

// A thread changes the siginfo while it is looked at: what was checked is what arrives.
static void sigqueue_is_read_once(void) {
    enum { ROUNDS = 300 };
    struct subject *subject = subject_of(getuid());
    pthread_t flipper;
    int sent = 0, refused = 0;
    flipped = (siginfo_t){.si_code = SI_QUEUE, .si_pid = getpid()};
    flips = true;
    pthread_create(&flipper, NULL, flip, NULL);
    for (int n = 0; n < ROUNDS; n++) {
        if (syscall(SYS_rt_sigqueueinfo, subject->pid, SIGRTMIN + 2, &flipped) == 0)
            sent++;
        else
            refused += errno == EPERM;
    }
    flips = false;
    pthread_join(flipper, NULL);
    HOLDS(sent + refused == ROUNDS && sent > 0);
    for (int n = 0; n < sent; n++) {
        int got = 0, code = 0;
        if (sscanf(ask(subject, "await"), "%d %d", &got, &code) != 2 || got != SIGRTMIN + 2 || code != SI_QUEUE)
            return note("signal %d of %d arrived as %d, code %d", n, sent, got, code);
    }
    HOLDS(!strcmp(ask(subject, "pending"), "0"));
}

const struct test_case signals[] = {
    {"kill(pid, 0) asks only", kill_asks_only},
    {"kill arrives with its sender", kill_arrives},
    {"kill of nobody", kill_of_nobody},
    {"kill with what is no signal", kill_with_no_signal},
    {"kill of another user's process", kill_of_another_user},
    {"every call as another user", every_call_as_another_user},
    {"SIGKILL ends the process", kill_kills},
    {"tkill", tkill_arrives},
    {"tgkill", tgkill_arrives},
    {"tgkill reaches one thread", one_thread_gets_it},
    {"sigqueue carries a value", sigqueue_arrives},
    {"sigqueue cannot claim what only the kernel says", sigqueue_cannot_claim},
    {"sigqueue reads its siginfo once", sigqueue_is_read_once},
    {NULL, NULL},
};
