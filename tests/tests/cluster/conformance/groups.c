// What is done to a process group, or to everybody.
#include "conformance.h"
#include <sys/resource.h>
#include <sys/wait.h>

static void gets(struct subject *subject, int number) {
    int got = 0, code = 0, pid = 0;
    const char *answer = ask(subject, "await");
    if (sscanf(answer, "%d %d %d", &got, &code, &pid) != 3 || got != number || pid != getpid())
        note("signal %d for process %d: it got \"%s\"", number, subject->pid, answer);
}

// Two children in a group of their own.
static void start_two(struct subject two[2]) {
    start_child(&two[0], 0);
    start_child(&two[1], two[0].pid);
}

static void kill_of_a_group(void) {
    skip_without_children();
    struct subject two[2] = {0};
    start_two(two);
    pid_t group = two[0].pid;
    GIVES(kill(-group, 0), 0);
    GIVES(kill(-group, SIGUSR1), 0);
    gets(&two[0], SIGUSR1);
    gets(&two[1], SIGUSR1);
    // Once each.
    HOLDS(!strcmp(ask(&two[0], "pending"), "0") && !strcmp(ask(&two[1], "pending"), "0"));
    // A group outlives its leader.
    dismiss(&two[0]);
    GIVES(kill(-group, SIGUSR2), 0);
    gets(&two[1], SIGUSR2);
    dismiss(&two[1]);
    FAILS(kill(-group, 0), ESRCH);
}

// Its origin reserves the id of a group whose leader has ended. That must not show, at whatever moment.
static void kill_of_a_group_that_has_just_ended(void) {
    skip_without_children();
    for (int round = 0; round < 20; round++) {
        struct subject two[2] = {0};
        start_two(two);
        pid_t group = two[0].pid;
        dismiss(&two[0]);
        for (int signals = 0; signals < round; signals++) {
            GIVES(kill(-group, SIGUSR2), 0);
            gets(&two[1], SIGUSR2);
        }
        dismiss(&two[1]);
        for (int probes = 0; probes < 10; probes++)
            FAILS(kill(-group, 0), ESRCH);
    }
}

static void kill_of_our_own_group(void) {
    skip_without_children();
    struct subject child = {0};
    struct timespec limit = {.tv_sec = 60};
    pid_t before = getpgid(0);
    sigset_t set, old;
    sigemptyset(&set);
    sigaddset(&set, SIGUSR1);
    sigprocmask(SIG_BLOCK, &set, &old);
    GIVES(setpgid(0, 0), 0);
    start_child(&child, -1);
    GIVES(kill(0, SIGUSR1), 0);
    gets(&child, SIGUSR1);
    GIVES(sigtimedwait(&set, NULL, &limit), SIGUSR1);
    dismiss(&child);
    GIVES(setpgid(0, before), 0);
    sigprocmask(SIG_SETMASK, &old, NULL);
}

static void kill_of_everybody(void) {
    skip_without_users();
    struct subject *alices = subject_of(ALICE), *bobs = subject_of(BOB);
    // Whoever else is hers does not mind this one.
    GIVES_AS(ALICE, kill(-1, SIGURG), 0);
    HOLDS(!strncmp(ask(alices, "await"), "23 ", 3));
    HOLDS(!strcmp(ask(bobs, "pending"), "0"));
}

static void nice_values_of_a_group(void) {
    skip_without_children();
    struct subject two[2] = {0};
    start_two(two);
    GIVES(setpriority(PRIO_PGRP, two[0].pid, 5), 0);
    HOLDS(!strcmp(ask(&two[0], "nice"), "5") && !strcmp(ask(&two[1], "nice"), "5"));
    dismiss(&two[0]);
    dismiss(&two[1]);
}

static void wait4_of_a_group(void) {
    skip_without_children();
    struct subject two[2] = {0};
    struct rusage usage;
    int status = 0;
    start_two(two);
    GIVES(wait4(-two[0].pid, &status, WNOHANG, &usage), 0);
    fprintf(two[1].to, "exit 3\n");
    fflush(two[1].to);
    GIVES(wait4(-two[0].pid, &status, 0, &usage), two[1].pid);
    HOLDS(WIFEXITED(status) && WEXITSTATUS(status) == 3);
    dismiss(&two[0]);
    dismiss(&two[1]);
}

const struct test_case groups[] = {
    {"kill(-group) reaches each member once", kill_of_a_group},
    {"kill(-group) is exact while the group ends", kill_of_a_group_that_has_just_ended},
    {"kill(0) reaches our own group", kill_of_our_own_group},
    {"kill(-1) reaches whom the user may signal", kill_of_everybody},
    {"setpriority of a group", nice_values_of_a_group},
    {"wait4 of a group", wait4_of_a_group},
    {NULL, NULL},
};
