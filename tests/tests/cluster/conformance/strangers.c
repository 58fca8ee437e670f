// Who may do what to whose process: here the kernel says so, elsewhere nobody may do more.
#include "conformance.h"
#include <dirent.h>
#include <fcntl.h>
#include <linux/kcmp.h>
#include <linux/perf_event.h>
#include <sched.h>
#include <sys/ptrace.h>
#include <sys/resource.h>
#include <sys/uio.h>
#include <sys/wait.h>

// The kernel's own /proc for processes here, else that of the view.
static const char *proc;
#define KERNELS "/run/ssi/localproc"

// Lets a file below /proc/PID be read, written (also to nothing's effect), listed, or followed.
static long opens(pid_t pid, const char *name, int flags) {
    char path[64], byte;
    snprintf(path, sizeof path, "%s/%d/%s", proc, pid, name);
    int fd = open(path, flags | O_CLOEXEC);
    long got = fd < 0 ? -1 : 0;
    // Elsewhere the content is asked for only now, and here some files look at the reader again.
    if (fd >= 0 && flags == O_RDONLY)
        got = read(fd, &byte, 1);
    if (fd >= 0)
        close(fd);
    return got;
}

static long lists(pid_t pid, const char *name) {
    char path[64];
    snprintf(path, sizeof path, "%s/%d/%s", proc, pid, name);
    DIR *dir = opendir(path);
    int count = 0;
    while (dir && readdir(dir))
        count++;
    if (dir)
        closedir(dir);
    return count > 2 ? 0 : -1;
}

static long follows(pid_t pid, const char *name) {
    char path[64], text[256];
    snprintf(path, sizeof path, "%s/%d/%s", proc, pid, name);
    return readlink(path, text, sizeof text);
}

static long traces(int request, pid_t pid) {
    if (ptrace(request, pid, 0, 0) < 0)
        return -1;
    if (request == PTRACE_SEIZE)
        ptrace(PTRACE_INTERRUPT, pid, 0, 0);
    waitpid(pid, NULL, __WALL);
    return ptrace(PTRACE_DETACH, pid, 0, 0);
}

static long gets_descriptor(pid_t pid) { return syscall(SYS_pidfd_getfd, syscall(SYS_pidfd_open, pid, 0), 0, 0); }

static long signals_by_pidfd(pid_t pid) {
    return syscall(SYS_pidfd_send_signal, syscall(SYS_pidfd_open, pid, 0), SIGUSR1, NULL, 0);
}

static long signals_by_directory(pid_t pid) {
    char path[64];
    snprintf(path, sizeof path, "%s/%d", proc, pid);
    return syscall(SYS_pidfd_send_signal, open(path, O_RDONLY | O_DIRECTORY), SIGUSR1, NULL, 0);
}

// What can be done to a process. Nothing of it changes what may be done next. A bad address is found after the rights.
// For these root without capabilities is taken for the owner of all that is root's: documented.
#define OWNERS_DEEDS(DO)                                                                                     \
    DO(setpriority(PRIO_PROCESS, pid, 0))                                                                    \
    DO(syscall(SYS_ioprio_set, 1, pid, 2 << 13 | 4))                                                         \
    DO(sched_setaffinity(pid, sizeof all, &all))                                                             \
    DO(sched_setscheduler(pid, SCHED_OTHER, &none))                                                          \
    DO(sched_setparam(pid, &none))                                                                           \
    DO(follows(pid, "exe"))                                                                                  \
    DO(follows(pid, "cwd"))                                                                                  \
    DO(follows(pid, "root"))
#define DEEDS(DO)                                                                                            \
    DO(kill(pid, SIGUSR1))                                                                                   \
    DO(syscall(SYS_tkill, pid, SIGUSR1))                                                                     \
    DO(syscall(SYS_tgkill, pid, thread, SIGUSR1))                                                            \
    DO(syscall(SYS_rt_sigqueueinfo, pid, SIGUSR1, &info))                                                    \
    DO(syscall(SYS_rt_tgsigqueueinfo, pid, thread, SIGUSR1, &info))                                          \
    DO(signals_by_pidfd(pid))                                                                                \
    DO(signals_by_directory(pid))                                                                            \
    DO(syscall(SYS_prlimit64, pid, RLIMIT_CORE, NULL, &limit))                                               \
    DO(syscall(SYS_prlimit64, pid, RLIMIT_CORE, &limit, NULL))                                               \
    DO(opens(pid, "environ", O_RDONLY))                                                                      \
    DO(opens(pid, "maps", O_RDONLY))                                                                         \
    DO(opens(pid, "smaps", O_RDONLY))                                                                        \
    DO(opens(pid, "auxv", O_RDONLY))                                                                         \
    DO(opens(pid, "io", O_RDONLY))                                                                           \
    DO(opens(pid, "personality", O_RDONLY))                                                                  \
    DO(opens(pid, "syscall", O_RDONLY))                                                                      \
    DO(opens(pid, "stack", O_RDONLY))                                                                        \
    DO(opens(pid, "mounts", O_RDONLY))                                                                       \
    DO(opens(pid, "fdinfo/0", O_RDONLY))                                                                     \
    DO(opens(pid, "mem", O_RDWR))                                                                            \
    DO(opens(pid, "pagemap", O_RDONLY))                                                                      \
    DO(opens(pid, "clear_refs", O_WRONLY))                                                                   \
    DO(opens(pid, "oom_score_adj", O_WRONLY))                                                                \
    DO(lists(pid, "fd"))                                                                                     \
    DO(lists(pid, "fdinfo"))                                                                                 \
    DO(lists(pid, "map_files"))                                                                              \
    DO(follows(pid, "fd/0"))                                                                                 \
    DO(traces(PTRACE_ATTACH, pid))                                                                           \
    DO(traces(PTRACE_SEIZE, pid))
// Done to a number of this node these are done to what bears it: the shadow, if the process runs elsewhere.
#define NATIVE_DEEDS(DO)                                                                                     \
    DO(gets_descriptor(pid))                                                                                 \
    DO(syscall(SYS_process_vm_readv, pid, &here, 1, &there, 1, 0))                                           \
    DO(syscall(SYS_process_vm_writev, pid, &here, 1, &there, 1, 0))                                          \
    DO(syscall(SYS_kcmp, getpid(), pid, KCMP_FILES, 0, 0))                                                   \
    DO(syscall(SYS_move_pages, pid, 0, NULL, NULL, NULL, 0))                                                 \
    DO(syscall(SYS_migrate_pages, pid, 8, &nodes, &nodes))                                                   \
    DO(syscall(SYS_perf_event_open, &event, pid, -1, -1, PERF_FLAG_FD_CLOEXEC))

#define ALL(DO) OWNERS_DEEDS(DO) DEEDS(DO) NATIVE_DEEDS(DO)
#define NAME(...) #__VA_ARGS__,
#define ONE(...) +1
static const char *const deeds[] = {ALL(NAME)};
enum { OWNERS = OWNERS_DEEDS(ONE), TRAPPED = OWNERS DEEDS(ONE), COUNT = TRAPPED NATIVE_DEEDS(ONE) };

// One bit for each deed that succeeds.
static long done_to(const char *where, pid_t pid, pid_t thread) {
    char byte;
    int bit = 0;
    long done = 0;
    unsigned long nodes = 1;
    struct iovec here = {&byte, 1}, there = {(void *)8, 1};
    struct sched_param none = {0};
    struct rlimit limit = {0, 0};
    siginfo_t info = {.si_code = SI_QUEUE, .si_pid = getpid(), .si_uid = getuid()};
    struct perf_event_attr event = {.type = PERF_TYPE_SOFTWARE, .size = sizeof event, .exclude_kernel = 1};
    cpu_set_t all;
    memset(&all, 0xff, sizeof all);
    proc = where;
#define MAKE(...)                                                                                            \
    errno = 0;                                                                                               \
    done |= (long)((__VA_ARGS__) >= 0 || errno == EFAULT) << bit++;
    ALL(MAKE)
    return done;
}

static const struct {
    const char *name;
    struct who who;
} callers[] = {
    {"root", USER(0)},
    {"alice", USER(ALICE)},
    {"alice as bob", {.real = ALICE, .effective = BOB, .saved = ALICE}},
    {"bob as alice", {.real = BOB, .effective = ALICE, .saved = BOB}},
    {"root without capabilities", WEAK_ROOT},
};

// The same of a process here and of one in this place; both are asked this `question` before.
static void compare(uid_t owner, const char *question) {
    struct subject here = {0}, *there = subject_of(owner);
    // The shadow of a process that hides is a plain command of its user.
    int count = question && place == SHADOWED ? TRAPPED : COUNT;
    start_here(&here, owner);
    if (question)
        HOLDS(!strcmp(ask(&here, question), "0") && !strcmp(ask(there, question), "0"));
    for (unsigned n = 0; n < sizeof callers / sizeof *callers; n++) {
        long may = AS(callers[n].who, done_to(KERNELS, here.pid, here.thread)).value;
        long does = AS(callers[n].who, done_to("/proc", there->pid, there->thread)).value;
        // Some kernels lack some of it.
        if (n == 0 && __builtin_popcountl(may) < COUNT / 2)
            note("root may do too little here: %lx", may);
        if (n == 0 && __builtin_popcountl(does) < COUNT / 3)
            note("root can do too little there: %lx", does);
        for (int bit = callers[n].who.weak ? OWNERS : 0; bit < count; bit++)
            if (does & ~may & 1L << bit)
                note("%s may do to %s process of user %u: %s", callers[n].name, question ? "a hidden" : "a",
                     owner, deeds[bit]);
    }
    dismiss(&here);
    dismiss(there);
}

static void roots(void) {
    skip_without_users();
    compare(0, NULL);
}

static void own_and_another_users(void) {
    skip_without_users();
    compare(ALICE, NULL);
    compare(BOB, NULL);
}

// As one that keeps keys: prctl(PR_SET_DUMPABLE, 0).
static void hidden(void) {
    skip_without_users();
    compare(ALICE, "hide");
}

const struct test_case strangers[] = {
    {"what others may do to root's process", roots},
    {"what others may do to a user's process", own_and_another_users},
    {"what a user may do to a process that hides from him", hidden},
    {NULL, NULL},
};
