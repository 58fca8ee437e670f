/* The frame of a test program: it prints its pid, then runs a check for each line of input and answers as state.c does. */
#define _GNU_SOURCE
#include <errno.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define CHECK(condition) do if (!(condition)) { dprintf(1, "FAILED line %d: %s (errno %d)\n", __LINE__, #condition, errno); _exit(1); } while (0)

static int serve(void (*check)(void))
{
	char line[64], host[64];
	dprintf(1, "%d\n", getpid());
	while (fgets(line, sizeof line, stdin)) {
		check();
		gethostname(host, sizeof host);
		dprintf(1, "check %s\n", host);
	}
	return 7;
}
