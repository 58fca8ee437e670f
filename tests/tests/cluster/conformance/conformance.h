// What a process can do to another: one case a call, with the same expectations wherever the other one runs.
//
//   conformance run FAMILY PLACE [STARTER...]      prints one line a case, as TAP does
//   conformance subject                            the other one: does what its standard input says
//   conformance fork [COMMAND...]                  starts a subject, or the command, and waits for it
//   conformance flood PID                          queues as many signals as each line says, numbered by their values
//   conformance heirs PID PROGRAM                  signals it by callers that become PROGRAM, which is root's, meanwhile
//   conformance hold PID                           opens a pidfd; a line `send` sends SIGUSR1 by it, `end` waits for the end
//
// PLACE says where the subjects of the cases run:
//   local      on this node
//   foreign    on another: a number of that node's own
//   shadowed   on another, under a number of this node
//   forwarded  on another, under a number of a third
// STARTER is the command that starts a program there (`onnode 2`).
#ifndef CONFORMANCE_H
#define CONFORMANCE_H

#define _GNU_SOURCE
#include <errno.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <sys/types.h>
#include <unistd.h>

// Two users that nobody is.
enum { ALICE = 61001, BOB = 61002 };

enum place { LOCAL, FOREIGN, SHADOWED, FORWARDED };
extern enum place place;

// A process that a case acts on. It blocks every signal and has a second thread that waits.
struct subject {
    pid_t pid;
    pid_t thread;
    uid_t uid;
    FILE *to;
    FILE *from;
    pid_t child; // What this program started.
};

// A subject of this user (all ids the same, no capabilities), or of root. The same one until it is dismissed.
struct subject *subject_of(uid_t uid);
// Another one on this node, whatever the place is.
void start_here(struct subject *subject, uid_t uid);
// A subject that is a child of this process, in its group (-1), in a group of its own (0), or in this group.
void start_child(struct subject *subject, pid_t group);
// The same, over these two pipes.
void start_child_on(struct subject *subject, pid_t group, int to[2], int from[2]);
// Asks it, and gives its answer (valid until the next question), without the newline.
const char *ask(struct subject *subject, const char *question);
// Ends it. The next one is a new one.
void dismiss(struct subject *subject);
// A number that named a subject in this place and names nobody now.
pid_t nobody(void);

// What a call gave.
struct outcome {
    long value;
    int error;
};

// Who makes a call: real, effective and saved user id, and whether root keeps its capabilities.
struct who {
    uid_t real;
    uid_t effective;
    uid_t saved;
    bool weak;
};
#define USER(uid) ((struct who){.real = uid, .effective = uid, .saved = uid})
#define WEAK_ROOT ((struct who){.weak = true})

// The outcome of `call` made as somebody else, in a child: it may not start a subject. A case that changes users says
// `skip_without_users()` first.
#define AS(who, call)                                                                                        \
    ({                                                                                                       \
        struct outcome outcome_;                                                                             \
        if (begin_as(who)) {                                                                                 \
            errno = 0;                                                                                       \
            long value_ = (long)(call);                                                                      \
            end_as(value_, errno);                                                                           \
        }                                                                                                    \
        outcome_ = outcome_of();                                                                             \
        outcome_;                                                                                            \
    })
bool begin_as(struct who who);
void end_as(long value, int error);
struct outcome outcome_of(void);

// `call` gives this value, or -1 and this errno.
#define GIVES(call, wanted)                                                                                  \
    do {                                                                                                     \
        errno = 0;                                                                                           \
        long value_ = (long)(call);                                                                          \
        check_value(#call, __LINE__, value_, errno, wanted);                                                 \
    } while (0)
#define FAILS(call, wanted)                                                                                  \
    do {                                                                                                     \
        errno = 0;                                                                                           \
        long value_ = (long)(call);                                                                          \
        check_error(#call, __LINE__, value_, errno, wanted);                                                 \
    } while (0)
// The same, made as another user.
#define GIVES_AS(user, call, wanted) GIVES_BY(USER(user), call, wanted)
#define FAILS_AS(user, call, wanted) FAILS_BY(USER(user), call, wanted)
#define GIVES_BY(who, call, wanted)                                                                         \
    do {                                                                                                     \
        struct outcome made_ = AS(who, call);                                                                \
        check_value(#call " as " #who, __LINE__, made_.value, made_.error, wanted);                         \
    } while (0)
#define FAILS_BY(who, call, wanted)                                                                         \
    do {                                                                                                     \
        struct outcome made_ = AS(who, call);                                                                \
        check_error(#call " as " #who, __LINE__, made_.value, made_.error, wanted);                         \
    } while (0)
// Something else that must hold.
#define HOLDS(what) check_holds(#what, __LINE__, what)
void check_value(const char *call, int line, long value, int error, long wanted);
void check_error(const char *call, int line, long value, int error, int wanted);
void check_holds(const char *what, int line, bool holds);
void note(const char *format, ...) __attribute__((format(printf, 1, 2)));

// Leaves the case unless this program may become other users.
#define skip_without_users()                                                                                 \
    do {                                                                                                     \
        if (!has_users()) {                                                                                  \
            skipped = "one user only";                                                                       \
            return;                                                                                          \
        }                                                                                                    \
    } while (0)
// Only here does a subject have this process for its parent: elsewhere that is what started it there.
#define skip_without_children()                                                                              \
    do {                                                                                                     \
        if (place != LOCAL && place != SHADOWED) {                                                           \
            skipped = "no child of ours";                                                                    \
            return;                                                                                          \
        }                                                                                                    \
    } while (0)

bool has_users(void);
extern const char *skipped;

struct test_case {
    const char *name;
    void (*run)(void);
};

// A family of cases ends with an empty one.
extern const struct test_case attributes[];
extern const struct test_case children[];
extern const struct test_case groups[];
extern const struct test_case pidfds[];
extern const struct test_case signals[];
extern const struct test_case strangers[];

// subject.c
int subject_main(void);
int fork_main(char **command);
// floods.c
#define FLOOD (SIGRTMIN + 3)
int flood_main(pid_t pid, int by_pidfd);
void answer_flood(int count);
// heirs.c
int heirs_main(pid_t pid, const char *program);
// pidfds.c
int hold_main(pid_t pid);
// main.c
void become(uid_t uid);

#endif
