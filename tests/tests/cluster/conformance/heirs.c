// Callers who end while they wait, and whose number is at once that of a program of root's: execve(2) by another thread.
#include "conformance.h"
#include <fcntl.h>
#include <pthread.h>
#include <sys/stat.h>
#include <sys/wait.h>

enum { HEIRS = 150, STEP_US = 10000 };

struct heir {
    const char *program; // It has the set-user-id bit.
    int after_us;
};

static void *take_over(void *given) {
    const struct heir *heir = given;
    usleep(heir->after_us);
    execl(heir->program, "conformance", "subject", NULL);
    _exit(1);
}

// One that signals `pid` as a user, and is root's program some time later: then it lets go of `taken`.
static void live(pid_t pid, struct heir *heir, int silent, int taken) {
    pthread_t other;
    dup2(silent, 0);
    dup2(open("/dev/null", O_WRONLY), 1);
    dup3(taken, 3, O_CLOEXEC);
    syscall(SYS_close_range, 4, ~0u, 0);
    become(ALICE);
    if (pthread_create(&other, NULL, take_over, heir))
        _exit(1);
    kill(pid, SIGUSR1);
    for (;;)
        pause();
}

static bool is_roots(pid_t pid) {
    char path[64];
    struct stat owner;
    snprintf(path, sizeof path, "/run/ssi/localproc/%d", pid);
    return stat(path, &owner) == 0 && owner.st_uid == 0;
}

// SIGUSR1 makes it begin: while no daemon answers nothing else reaches it. A line asks how many have been inherited.
int heirs_main(pid_t pid, const char *program) {
    pid_t heirs[HEIRS];
    sigset_t begin;
    int silent[2], taken[2], count = 0, signal;
    sigemptyset(&begin);
    sigaddset(&begin, SIGUSR1);
    sigprocmask(SIG_BLOCK, &begin, NULL);
    printf("ready\n");
    if (fflush(stdout) || pipe(silent) || pipe2(taken, O_CLOEXEC) || sigwait(&begin, &signal))
        return 2;
    for (int n = 0; n < HEIRS; n++) {
        struct heir heir = {program, n * STEP_US};
        heirs[n] = fork();
        if (heirs[n] == 0)
            live(pid, &heir, silent[0], taken[1]);
    }
    getchar();
    close(taken[1]);
    if (read(taken[0], &signal, 1) != 0)
        return 2;
    for (int n = 0; n < HEIRS; n++) {
        count += is_roots(heirs[n]);
        kill(heirs[n], SIGKILL);
        waitpid(heirs[n], NULL, 0);
    }
    printf("%d of %d\n", count, HEIRS);
    return 0;
}
