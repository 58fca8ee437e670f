// A child that runs elsewhere: whose it is, how it is waited for, and what it is told of its parent's end.
#include "conformance.h"
#include <sys/prctl.h>
#include <sys/wait.h>

static void has_ids(struct subject *subject, pid_t parent, pid_t group, pid_t session) {
    char wanted[64];
    snprintf(wanted, sizeof wanted, "%d %d %d %d", subject->pid, parent, group, session);
    const char *answer = ask(subject, "ids");
    if (strcmp(answer, wanted))
        note("pid, parent, group, session are \"%s\" and not \"%s\"", answer, wanted);
}

static void inherits_its_family(void) {
    skip_without_children();
    struct subject child = {0};
    start_child(&child, -1);
    has_ids(&child, getpid(), getpgid(0), getsid(0));
    GIVES(getpgid(child.pid), getpgid(0));
    GIVES(getsid(child.pid), getsid(0));
    dismiss(&child);
}

// As a shell makes a pipeline.
static void joins_a_group(void) {
    skip_without_children();
    struct subject first = {0}, second = {0};
    start_child(&first, 0);
    start_child(&second, first.pid);
    has_ids(&first, getpid(), first.pid, getsid(0));
    has_ids(&second, getpid(), first.pid, getsid(0));
    GIVES(getpgid(second.pid), first.pid);
    FAILS(setpgid(second.pid, 0), EACCES);
    dismiss(&first);
    has_ids(&second, getpid(), second.pid ? getpgid(second.pid) : 0, getsid(0));
    dismiss(&second);
}

// Waits for one change of this child and checks what is told.
static void changes(int line, idtype_t type, id_t id, int options, pid_t pid, int code, int status) {
    siginfo_t info = {0};
    if (waitid(type, id, &info, options) < 0 || info.si_signo != SIGCHLD || info.si_pid != pid ||
        info.si_uid != getuid() || info.si_code != code || info.si_status != status)
        note("line %d: waitid told signal %d, pid %d, uid %u, code %d, status %d (%s)", line, info.si_signo,
             info.si_pid, info.si_uid, info.si_code, info.si_status, strerror(errno));
}

static void is_waited_for(void) {
    skip_without_children();
    struct subject child = {0};
    int status = 0;
    start_child(&child, 0);
    pid_t pid = child.pid;
    GIVES(waitpid(pid, &status, WNOHANG | WUNTRACED | WCONTINUED), 0);
    GIVES(kill(pid, SIGSTOP), 0);
    changes(__LINE__, P_PID, pid, WSTOPPED | WNOWAIT, pid, CLD_STOPPED, SIGSTOP);
    changes(__LINE__, P_PGID, pid, WSTOPPED, pid, CLD_STOPPED, SIGSTOP);
    GIVES(waitpid(pid, &status, WNOHANG | WUNTRACED), 0);
    GIVES(kill(pid, SIGCONT), 0);
    changes(__LINE__, P_ALL, 0, WCONTINUED, pid, CLD_CONTINUED, SIGCONT);
    GIVES(waitpid(-pid, &status, WNOHANG | WCONTINUED), 0);
    GIVES(kill(pid, SIGSTOP), 0);
    GIVES(waitpid(-pid, &status, WUNTRACED), pid);
    HOLDS(WIFSTOPPED(status) && WSTOPSIG(status) == SIGSTOP);
    GIVES(kill(pid, SIGCONT), 0);
    GIVES(waitpid(pid, &status, WCONTINUED), pid);
    HOLDS(WIFCONTINUED(status));
    fprintf(child.to, "exit 42\n");
    fflush(child.to);
    changes(__LINE__, P_PGID, pid, WEXITED | WNOWAIT, pid, CLD_EXITED, 42);
    GIVES(waitpid(pid, &status, 0), pid);
    HOLDS(WIFEXITED(status) && WEXITSTATUS(status) == 42);
    FAILS(waitpid(pid, &status, 0), ECHILD);
    dismiss(&child);
}

// By each name that it has, and by no other, whatever it has just done.
static void is_found_by_its_names(void) {
    skip_without_children();
    struct subject child = {0};
    start_child(&child, 0);
    pid_t pid = child.pid;
    id_t pidfd = syscall(SYS_pidfd_open, pid, 0);
    const struct {
        idtype_t type;
        id_t id;
        int options;
        bool finds;
    } ways[] = {
        {P_PID, pid, 0, true},           {P_PID, pid, __WALL, true},      {P_PID, pid, __WCLONE, false},
        {P_PGID, pid, 0, true},          {P_PGID, getpgid(0), 0, false},  {P_ALL, 0, __WALL, true},
        {P_PIDFD, pidfd, 0, true},       {P_PIDFD, pidfd, __WALL, true},  {P_PIDFD, pidfd, __WCLONE, false},
        {P_PID, getpid(), 0, false},     {P_ALL, 0, __WCLONE, false},
    };
    const int all = WEXITED | WSTOPPED | WCONTINUED, signals[] = {0, SIGSTOP, SIGCONT, SIGKILL};
    const int codes[] = {0, CLD_STOPPED, CLD_CONTINUED, CLD_KILLED};
    for (int step = 0; step < 4; step++) {
        GIVES(kill(pid, signals[step]), 0);
        if (step)
            changes(__LINE__, P_PIDFD, pidfd, all | WNOWAIT, pid, codes[step], signals[step]);
        for (unsigned n = 0; n < sizeof ways / sizeof *ways; n++) {
            siginfo_t info = {0};
            int got = waitid(ways[n].type, ways[n].id, &info, all | WNOHANG | WNOWAIT | ways[n].options);
            if (ways[n].finds ? got || info.si_code != codes[step] : !got || errno != ECHILD)
                note("step %d, way %u: waitid gave %d (%s), code %d", step, n, got, strerror(errno), info.si_code);
        }
        // Told once.
        GIVES(waitid(P_PIDFD, pidfd, &(siginfo_t){0}, all | WNOHANG), 0);
    }
    FAILS(waitid(P_PIDFD, pidfd, &(siginfo_t){0}, all | WNOHANG), ECHILD);
    close(pidfd);
    dismiss(&child);
}

static void ignore(int signal) { (void)signal; }

// Who does not want to hear of his children has none to wait for, wherever they ran.
static void vanishes(void) {
    skip_without_children();
    const struct sigaction ways[] = {{.sa_handler = SIG_IGN}, {.sa_handler = ignore, .sa_flags = SA_NOCLDWAIT}};
    for (int n = 0; n < 2; n++) {
        struct subject two[2] = {0};
        struct sigaction before;
        sigaction(SIGCHLD, &ways[n], &before);
        start_child(&two[0], -1);
        start_child(&two[1], -1);
        fprintf(two[0].to, "exit 3\n");
        fflush(two[0].to);
        FAILS(waitpid(two[0].pid, NULL, 0), ECHILD);
        FAILS(kill(two[0].pid, 0), ESRCH);
        GIVES(waitpid(-1, NULL, WNOHANG), 0);
        GIVES(kill(two[1].pid, SIGKILL), 0);
        FAILS(waitpid(-1, NULL, 0), ECHILD);
        sigaction(SIGCHLD, &before, NULL);
        dismiss(&two[0]);
        dismiss(&two[1]);
    }
}

static void is_killed(void) {
    skip_without_children();
    struct subject child = {0};
    start_child(&child, -1);
    GIVES(kill(child.pid, SIGKILL), 0);
    changes(__LINE__, P_PID, child.pid, WEXITED, child.pid, CLD_KILLED, SIGKILL);
    dismiss(&child);
}

static void arrives(int line, sigset_t *set, pid_t pid, int code, int status) {
    siginfo_t info = {0};
    struct timespec limit = {.tv_sec = 60};
    if (sigtimedwait(set, &info, &limit) != SIGCHLD || info.si_pid != pid || info.si_uid != getuid() ||
        info.si_code != code || info.si_status != status)
        note("line %d: SIGCHLD told pid %d, uid %u, code %d, status %d", line, info.si_pid, info.si_uid,
             info.si_code, info.si_status);
}

static void tells_its_parent(void) {
    skip_without_children();
    struct subject child = {0};
    struct timespec none = {0};
    sigset_t set, before;
    sigemptyset(&set);
    sigaddset(&set, SIGCHLD);
    sigprocmask(SIG_BLOCK, &set, &before);
    start_child(&child, -1);
    while (sigtimedwait(&set, NULL, &none) > 0)
        ;
    kill(child.pid, SIGSTOP);
    arrives(__LINE__, &set, child.pid, CLD_STOPPED, SIGSTOP);
    kill(child.pid, SIGCONT);
    arrives(__LINE__, &set, child.pid, CLD_CONTINUED, SIGCONT);
    fprintf(child.to, "exit 7\n");
    fflush(child.to);
    arrives(__LINE__, &set, child.pid, CLD_EXITED, 7);
    dismiss(&child);
    sigprocmask(SIG_SETMASK, &before, NULL);
}

static void signals_its_parent(void) {
    skip_without_children();
    struct subject child = {0};
    struct timespec limit = {.tv_sec = 60};
    siginfo_t info = {0};
    sigset_t set, before;
    sigemptyset(&set);
    sigaddset(&set, SIGUSR1);
    sigprocmask(SIG_BLOCK, &set, &before);
    start_child(&child, -1);
    for (int by_pidfd = 0; by_pidfd < 2; by_pidfd++) {
        HOLDS(!strcmp(ask(&child, by_pidfd ? "tell-parent-by-pidfd 10" : "tell-parent 10"), "0"));
        GIVES(sigtimedwait(&set, &info, &limit), SIGUSR1);
        HOLDS(info.si_pid == child.pid && info.si_uid == getuid());
    }
    dismiss(&child);
    sigprocmask(SIG_SETMASK, &before, NULL);
}

// A child of a child of ours.
struct grandchild {
    struct subject subject;
    pid_t parent;
    int turn; // Whoever writes to it ends the parent.
};

static void start_grandchild(struct grandchild *child) {
    int turn[2], told[2], to[2], from[2];
    char byte;
    if (pipe(turn) < 0 || pipe(told) < 0 || pipe(to) < 0 || pipe(from) < 0)
        return note("no pipe");
    fflush(stdout);
    child->parent = fork();
    if (child->parent == 0) {
        start_child_on(&child->subject, -1, to, from);
        pid_t pid = child->subject.pid;
        if (write(told[1], &pid, sizeof pid) < 0 || read(turn[0], &byte, 1) < 0)
            _exit(2);
        _exit(0);
    }
    close(to[0]);
    close(from[1]);
    if (read(told[0], &child->subject.pid, sizeof child->subject.pid) != sizeof child->subject.pid)
        note("the child of a child does not start");
    child->subject.to = fdopen(to[1], "w");
    child->subject.from = fdopen(from[0], "r");
    child->turn = turn[1];
    close(turn[0]);
    close(told[0]);
    close(told[1]);
}

static void end_parent(struct grandchild *child) {
    if (write(child->turn, "", 1) < 0)
        note("no pipe");
    close(child->turn);
    GIVES(waitpid(child->parent, NULL, 0), child->parent);
}

static void outlives_its_parent(void) {
    skip_without_children();
    struct grandchild orphan = {0};
    int got = 0, code = 0, sender = 0;
    pid_t group = getpgid(0), session = getsid(0);
    start_grandchild(&orphan);
    has_ids(&orphan.subject, orphan.parent, group, session);
    HOLDS(!strcmp(ask(&orphan.subject, "deathsig 10"), "0"));
    end_parent(&orphan);
    sscanf(ask(&orphan.subject, "await"), "%d %d %d", &got, &code, &sender);
    if (got != 10 || sender != orphan.parent)
        note("at the end of its parent %d it gets signal %d of %d", orphan.parent, got, sender);
    has_ids(&orphan.subject, 1, group, session);
    fclose(orphan.subject.to);
    fclose(orphan.subject.from);
}

// As a supervisor of services has it: who is left behind below him is his.
static void goes_to_a_subreaper(void) {
    skip_without_children();
    struct grandchild orphan = {0};
    GIVES(prctl(PR_SET_CHILD_SUBREAPER, 1), 0);
    start_grandchild(&orphan);
    pid_t pid = orphan.subject.pid;
    int status = 0;
    FAILS(waitpid(pid, &status, WNOHANG), ECHILD);
    HOLDS(!strcmp(ask(&orphan.subject, "deathsig 10"), "0"));
    end_parent(&orphan);
    GIVES(waitpid(pid, &status, WNOHANG), 0);
    // Another node hears of it a message later.
    HOLDS(!strncmp(ask(&orphan.subject, "await"), "10 ", 3));
    // On another node nobody bears the number of a subreaper: documented.
    has_ids(&orphan.subject, place == LOCAL ? getpid() : 1, getpgid(0), getsid(0));
    fprintf(orphan.subject.to, "exit 9\n");
    fflush(orphan.subject.to);
    changes(__LINE__, P_PID, pid, WEXITED | WNOWAIT, pid, CLD_EXITED, 9);
    GIVES(waitpid(pid, &status, 0), pid);
    HOLDS(WIFEXITED(status) && WEXITSTATUS(status) == 9);
    GIVES(prctl(PR_SET_CHILD_SUBREAPER, 0), 0);
    fclose(orphan.subject.to);
    fclose(orphan.subject.from);
}

const struct test_case children[] = {
    {"a child has its parent, group and session", inherits_its_family},
    {"two children in one group", joins_a_group},
    {"waitid and waitpid tell stops, continues and the exit", is_waited_for},
    {"waitid finds a child by its names only", is_found_by_its_names},
    {"children of whom nobody wants to hear vanish", vanishes},
    {"waitid tells the signal that killed", is_killed},
    {"SIGCHLD tells what happened", tells_its_parent},
    {"a child signals its parent", signals_its_parent},
    {"an orphan is told, and belongs to init", outlives_its_parent},
    {"an orphan belongs to a subreaper", goes_to_a_subreaper},
    {NULL, NULL},
};
