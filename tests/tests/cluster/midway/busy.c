// busy PID: a process for each thing that needs a daemon does that without a pause; PID is a `sleep` of node 2. Each line of the input is answered
// when all have done theirs again: "going", or who has failed or hangs.
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { PATIENCE_S = 90 };
static pid_t other;

static bool call_here(void) { return getpgid(getpid()) == getpgid(0); }
static bool signal_there(void) { return kill(other, SIGWINCH) == 0; }
static bool signal_group(void) { return kill(-getpgid(other), SIGWINCH) == 0; }
static bool call_there(void) { return syscall(SYS_getpriority, PRIO_PROCESS, other) > 0; }

static bool open_pidfd(void) {
    int fd = syscall(SYS_pidfd_open, other, 0);
    return fd > 2 && close(fd) == 0;
}

static bool is_called(pid_t pid, const char *name) {
    char path[64], text[64] = "";
    sprintf(path, "/proc/%d/comm", pid);
    int fd = open(path, O_RDONLY);
    if (fd < 0 || read(fd, text, sizeof text - 1) < 0 || close(fd) < 0)
        return false;
    if (strcmp(text, name))
        fprintf(stderr, "%s holds \"%s\"\n", path, text);
    return !strcmp(text, name);
}

static bool read_here(void) { return is_called(getpid(), "busy\n"); }
static bool read_there(void) { return is_called(other, "sleep\n"); }

static bool list_all(void) {
    int found = 0;
    DIR *all = opendir("/proc");
    for (struct dirent *entry; all && (entry = readdir(all));)
        found += atoi(entry->d_name) == other;
    return all && closedir(all) == 0 && found == 1;
}

static bool write_file(void) {
    static char written[64 << 10], found[sizeof written];
    memset(written, written[0] + 1, sizeof written);
    int fd = open("/ssi/busy", O_RDWR | O_CREAT | O_EXCL, 0600);
    return fd >= 0 && write(fd, written, sizeof written) == sizeof written && pread(fd, found, sizeof found, 0) == sizeof found &&
           !memcmp(written, found, sizeof found) && close(fd) == 0 && unlink("/ssi/busy") == 0;
}

static bool run_there(void) {
    char said[16] = "";
    FILE *command = popen("echo once | onnode 2 sh -c 'cat; exit 7'", "r");
    return command && fread(said, 1, sizeof said - 1, command) && pclose(command) == 7 << 8 && !strcmp(said, "once\n");
}

static bool control_job(void) {
    char said[16];
    int status;
    FILE *job = popen("exec onnode 2 sh -c 'echo $$; exec sleep 1000'", "r");
    pid_t pid = job && fgets(said, sizeof said, job) ? atoi(said) : 0;
    return pid && kill(pid, SIGSTOP) == 0 && waitpid(pid, &status, WUNTRACED) == pid && WIFSTOPPED(status) && kill(pid, SIGCONT) == 0 &&
           kill(pid, SIGTERM) == 0 && pclose(job) == SIGTERM;
}

#define WORK(function) {#function, function}
static const struct {
    const char *name;
    bool (*once)(void);
} works[] = {WORK(call_here), WORK(signal_there), WORK(signal_group), WORK(call_there), WORK(open_pidfd), WORK(read_here),
             WORK(read_there), WORK(list_all),    WORK(write_file),   WORK(run_there),  WORK(control_job)};
enum { WORKS = sizeof works / sizeof *works };

static volatile struct {
    long done;
    bool has_failed;
    int error;
} *progress;

static void answer(void) {
    bool is_well = true;
    for (int n = 0; n < WORKS; n++) {
        // The first may have been all but done.
        long wanted = progress[n].done + 2;
        time_t until = time(NULL) + PATIENCE_S;
        while (progress[n].done < wanted && !progress[n].has_failed && time(NULL) < until)
            usleep(1000);
        if (progress[n].done < wanted) {
            printf("%s: %s; ", works[n].name, progress[n].has_failed ? strerror(progress[n].error) : "hangs");
            is_well = false;
        }
    }
    puts(is_well ? "going" : "");
}

int main(int count, char **words) {
    pid_t workers[WORKS];
    other = atoi(words[count - 1]);
    progress = mmap(NULL, WORKS * sizeof *progress, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    for (int n = 0; n < WORKS; n++)
        if (!(workers[n] = fork())) {
            dup2(open("/dev/null", O_RDONLY), 0);
            while (errno = 0, works[n].once())
                progress[n].done++;
            progress[n].error = errno;
            progress[n].has_failed = true;
            return 1;
        }
    while (fflush(stdout) == 0 && getchar() != EOF)
        answer();
    for (int n = 0; n < WORKS; n++)
        if (workers[n] > 0)
            kill(workers[n], SIGKILL);
    return 0;
}
