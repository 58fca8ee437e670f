/* Asks for the device number of /ssi in every way, all the time: it never changes, and no other filesystem gets it. */
#include "serve.h"
#include <fcntl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/sysmacros.h>
#include <sys/wait.h>

static dev_t first;
static int directory;

static void compare(void)
{
	struct stat found;
	struct statx extended;
	CHECK(stat("/ssi", &found) == 0 && found.st_dev == first);
	CHECK(lstat("/ssi", &found) == 0 && found.st_dev == first);
	CHECK(fstat(directory, &found) == 0 && found.st_dev == first);
	CHECK(fstatat(directory, ".", &found, 0) == 0 && found.st_dev == first);
	CHECK(statx(AT_FDCWD, "/ssi", 0, STATX_BASIC_STATS, &extended) == 0);
	CHECK(makedev(extended.stx_dev_major, extended.stx_dev_minor) == first);
	CHECK(syscall(SYS_statx, AT_FDCWD, "/ssi", 0, STATX_BASIC_STATS, &extended) == 0);
	CHECK(makedev(extended.stx_dev_major, extended.stx_dev_minor) == first);
	CHECK(syscall(SYS_fstat, directory, &found) == 0 && found.st_dev == first && syscall(SYS_getpid) == getpid());
	CHECK(stat("/", &found) == 0 && found.st_dev != first);
	CHECK(stat("/missing", &found) == -1 && errno == ENOENT);
}

static void *repeat(void *unused)
{
	for (;;)
		compare();
	return unused;
}

static void check(void)
{
	int status;
	compare();
	if (!fork()) {
		compare();
		_exit(0);
	}
	CHECK(wait(&status) > 0 && status == 0);
}

int main(void)
{
	struct stat found;
	pthread_t thread;
	directory = open("/ssi", O_RDONLY);
	CHECK(fstat(directory, &found) == 0);
	first = found.st_dev;
	CHECK(pthread_create(&thread, 0, repeat, 0) == 0);
	return serve(check);
}
