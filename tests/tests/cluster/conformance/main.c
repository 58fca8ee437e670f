// Runs the cases of one family in one place.
#include "conformance.h"
#include <linux/capability.h>
#include <stdarg.h>
#include <sys/mman.h>
#include <sys/wait.h>

enum { SUBJECTS_MAX = 8 };

enum place place;
const char *skipped;

static char **starter; // Ends with a null pointer.
static char *program;
static struct subject subjects[SUBJECTS_MAX];
static struct outcome *shared;
static bool borrowed; // In a child that is somebody else for one call.
static bool direct;   // In what becomes a subject itself, wherever that runs.
static bool near;     // In what becomes a subject on this node, whatever the place is.
static char details[8192];

static void die(const char *what) {
    fprintf(stderr, "%s: %s\n", what, strerror(errno));
    exit(2);
}

void note(const char *format, ...) {
    size_t used = strlen(details);
    va_list arguments;
    va_start(arguments, format);
    vsnprintf(details + used, sizeof details - used, format, arguments);
    va_end(arguments);
    used = strlen(details);
    snprintf(details + used, sizeof details - used, "\n");
}

void check_value(const char *call, int line, long value, int error, long wanted) {
    if (value != wanted)
        note("line %d: %s gave %ld (%s), not %ld", line, call, value, value < 0 ? strerror(error) : "-", wanted);
}

void check_error(const char *call, int line, long value, int error, int wanted) {
    if (value != -1 || error != wanted)
        note("line %d: %s gave %ld (%s), not -1 (%s)", line, call, value, value < 0 ? strerror(error) : "-",
             strerror(wanted));
}

void check_holds(const char *what, int line, bool holds) {
    if (!holds)
        note("line %d: %s does not hold", line, what);
}

bool has_users(void) {
    static int known = -1;
    if (known < 0) {
        struct outcome made = AS(USER(ALICE), getuid());
        known = made.value == ALICE;
    }
    return known;
}

// The calling process becomes that user for ever. It exits where it may not.
void become(uid_t uid) {
    if (uid == getuid())
        return;
    if (syscall(SYS_setgroups, 0, NULL) < 0 || setresgid(uid, uid, uid) < 0 || setresuid(uid, uid, uid) < 0)
        _exit(77);
}

static void become_who(struct who who) {
    struct __user_cap_header_struct header = {.version = _LINUX_CAPABILITY_VERSION_3};
    struct __user_cap_data_struct none[2] = {{0}, {0}};
    if (who.real == who.effective && who.real == who.saved)
        become(who.real);
    else if (setresuid(who.real, who.effective, who.saved) < 0)
        _exit(77);
    if (who.weak && syscall(SYS_capset, &header, none) < 0)
        _exit(77);
}

bool begin_as(struct who who) {
    shared->value = -1;
    shared->error = ECHILD;
    fflush(stdout);
    pid_t child = fork();
    if (child < 0)
        die("fork");
    if (child == 0) {
        borrowed = true;
        become_who(who);
        return true;
    }
    waitpid(child, NULL, 0);
    return false;
}

void end_as(long value, int error) {
    shared->value = value;
    shared->error = error;
    _exit(0);
}

struct outcome outcome_of(void) { return *shared; }

// What starts a subject in this place: as the user itself if its number is to be that of a process of the user.
static void exec_subject(uid_t uid, char *words[]) {
    int n = 0;
    become(uid);
    for (char **word = starter; *word && !near; word++)
        words[n++] = *word;
    words[n++] = program;
    words[n++] = direct || place == SHADOWED || place == FORWARDED ? "subject" : "fork";
    words[n] = NULL;
    execvp(words[0], words);
    die(words[0]);
}

// The child's side: it becomes what starts the subject.
static void exec_on(int to[2], int from[2], uid_t uid) {
    char *words[32];
    dup2(to[0], 0);
    dup2(from[1], 1);
    syscall(SYS_close_range, 3, ~0u, 0);
    exec_subject(uid, words);
}

// Our side: the subject says who it is.
static void greet(struct subject *subject, int to[2], int from[2]) {
    char line[64];
    close(to[0]);
    close(from[1]);
    subject->to = fdopen(to[1], "w");
    subject->from = fdopen(from[0], "r");
    if (!fgets(line, sizeof line, subject->from) ||
        sscanf(line, "%d %d", &subject->pid, &subject->thread) != 2) {
        errno = EPROTO;
        die("a subject does not start");
    }
    if (place == SHADOWED && subject->pid != subject->child) {
        errno = EPROTO;
        die("a subject has another number than what started it");
    }
}

static void start(struct subject *subject, uid_t uid) {
    int to[2], from[2];
    if (pipe2(to, 0) < 0 || pipe2(from, 0) < 0)
        die("pipe");
    fflush(stdout);
    subject->uid = uid;
    subject->child = fork();
    if (subject->child < 0)
        die("fork");
    if (subject->child == 0)
        exec_on(to, from, uid);
    greet(subject, to, from);
}

void start_child_on(struct subject *subject, pid_t group, int to[2], int from[2]) {
    fflush(stdout);
    subject->uid = getuid();
    subject->child = fork();
    if (subject->child < 0)
        die("fork");
    if (subject->child == 0) {
        direct = true;
        if (group >= 0 && setpgid(0, group) < 0)
            die("setpgid");
        exec_on(to, from, getuid());
    }
    greet(subject, to, from);
}

void start_child(struct subject *subject, pid_t group) {
    int to[2], from[2];
    if (pipe2(to, 0) < 0 || pipe2(from, 0) < 0)
        die("pipe");
    start_child_on(subject, group, to, from);
}

void start_here(struct subject *subject, uid_t uid) {
    near = true;
    start(subject, uid);
    near = false;
}

struct subject *subject_of(uid_t uid) {
    struct subject *free_place = NULL;
    for (struct subject *subject = subjects; subject < subjects + SUBJECTS_MAX; subject++) {
        if (subject->pid && subject->uid == uid)
            return subject;
        if (!subject->pid)
            free_place = subject;
    }
    if (!free_place || borrowed) {
        errno = free_place ? EINVAL : ENOSPC;
        die("another subject");
    }
    start(free_place, uid);
    return free_place;
}

const char *ask(struct subject *subject, const char *question) {
    static char answer[4096];
    fprintf(subject->to, "%s\n", question);
    fflush(subject->to);
    if (!fgets(answer, sizeof answer, subject->from))
        snprintf(answer, sizeof answer, "gone\n");
    answer[strcspn(answer, "\n")] = 0;
    return answer;
}

void dismiss(struct subject *subject) {
    fclose(subject->to);
    fclose(subject->from);
    waitpid(subject->child, NULL, 0);
    memset(subject, 0, sizeof *subject);
}

// The number of a dead process is not given out again until all others of its node were.
pid_t nobody(void) {
    static pid_t pid;
    if (!pid) {
        struct subject subject = {0};
        start(&subject, getuid());
        pid = subject.pid;
        dismiss(&subject);
    }
    return pid;
}

static const struct {
    const char *name;
    const struct test_case *cases;
} families[] = {
    {"attributes", attributes}, {"children", children}, {"groups", groups},
    {"pidfds", pidfds},         {"signals", signals},   {"strangers", strangers},
};

static int run(const char *family) {
    const struct test_case *cases = NULL;
    int number = 0, failed = 0;
    for (size_t n = 0; n < sizeof families / sizeof *families; n++)
        if (!strcmp(families[n].name, family))
            cases = families[n].cases;
    if (!cases)
        return 2;
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    for (; cases->name; cases++) {
        details[0] = 0;
        skipped = NULL;
        cases->run();
        failed += details[0] != 0;
        printf("%sok %d - %s%s%s\n", details[0] ? "not " : "", ++number, cases->name, skipped ? " # SKIP " : "",
               skipped ? skipped : "");
        for (char *line = strtok(details, "\n"); line; line = strtok(NULL, "\n"))
            printf("# %s\n", line);
    }
    printf("1..%d\n", number);
    for (struct subject *subject = subjects; subject < subjects + SUBJECTS_MAX; subject++)
        if (subject->pid)
            dismiss(subject);
    return failed != 0;
}

int main(int count, char **words) {
    static const char *const places[] = {"local", "foreign", "shadowed", "forwarded"};
    if (count == 2 && !strcmp(words[1], "subject"))
        return subject_main();
    if (count >= 2 && !strcmp(words[1], "fork"))
        return fork_main(words + 2);
    if (count == 3 && !strncmp(words[1], "flood", 5))
        return flood_main(atoi(words[2]), !strcmp(words[1], "flood-pidfd"));
    if (count == 4 && !strcmp(words[1], "heirs"))
        return heirs_main(atoi(words[2]), words[3]);
    if (count == 3 && !strcmp(words[1], "hold"))
        return hold_main(atoi(words[2]));
    if (count < 4 || strcmp(words[1], "run"))
        return 2;
    program = words[0];
    starter = words + 4;
    signal(SIGPIPE, SIG_IGN);
    for (place = LOCAL; place <= FORWARDED; place++)
        if (!strcmp(words[3], places[place]))
            return run(words[2]);
    return 2;
}
