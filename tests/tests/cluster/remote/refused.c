/* refused NODE PATH...: asks for each PATH on NODE, which cannot be executed, and says why not; then whether the program is what it was before. */
#include <dirent.h>
#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>
#include <ssi/process.h>

extern char **environ;

static volatile sig_atomic_t caught;

static void count(int signal)
{
	(void)signal;
	caught++;
}

static int open_files(void)
{
	DIR *files = opendir("/proc/self/fd");
	int n = 0;

	while (readdir(files))
		n++;
	closedir(files);
	return n;
}

/* 1 if nobody traces us. It may take a moment until the cluster has let go. */
static int is_free(void)
{
	const struct timespec moment = { 0, 1000000 };
	int tries, tracer = -1;
	char line[256];

	for (tries = 0; tracer && tries < 5000; tries++) {
		FILE *status = fopen("/run/ssi/localproc/self/status", "r");

		while (fgets(line, sizeof line, status))
			sscanf(line, "TracerPid: %d", &tracer);
		fclose(status);
		if (tracer)
			nanosleep(&moment, NULL);
	}
	return !tracer;
}

int main(int argc, char **argv)
{
	char *const words[] = { "x", NULL };
	int i, death, files = open_files();
	sigset_t before, after;

	signal(SIGUSR1, count);
	prctl(PR_SET_PDEATHSIG, SIGTERM);
	sigprocmask(SIG_BLOCK, NULL, &before);
	for (i = 2; i < argc; i++) {
		rexec(atol(argv[1]), argv[i], words, environ);
		printf("%s: %s\n", argv[i], strerror(errno));
		raise(SIGUSR1);
	}
	prctl(PR_GET_PDEATHSIG, &death);
	sigprocmask(SIG_BLOCK, NULL, &after);
	printf("files %+d, caught %d of %d, mask %s, at its parent's end %s, %s\n", open_files() - files, (int)caught, argc - 2,
	       memcmp(&before, &after, _NSIG / 8) ? "changed" : "kept", strsignal(death), is_free() ? "free" : "traced");
	return 0;
}
