/* Reads every kind of CPU clock all the time: none may go back, or count more time than has passed. */
#include "serve.h"
#include <sys/resource.h>
#include <sys/times.h>
#include <sys/wait.h>
#include <time.h>

enum { CLOCKS = 14 };
static const long MS = 1000000;
static long began;
static pthread_t main_thread;
static volatile long rounds;

static long ns(clockid_t clock)
{
	struct timespec now;
	CHECK(clock_gettime(clock, &now) == 0 && now.tv_nsec < 1000 * MS);
	return now.tv_sec * 1000 * MS + now.tv_nsec;
}

static void read_usage(int who, long *into)
{
	struct rusage usage;
	CHECK(getrusage(who, &usage) == 0 && usage.ru_utime.tv_usec < 1000000 && usage.ru_stime.tv_usec < 1000000);
	into[0] = usage.ru_utime.tv_sec * 1000 * MS + usage.ru_utime.tv_usec * 1000;
	into[1] = usage.ru_stime.tv_sec * 1000 * MS + usage.ru_stime.tv_usec * 1000;
}

static void read_clocks(void)
{
	static __thread long last[CLOCKS];
	clockid_t of_process, of_main;
	struct tms ticks;
	CHECK(clock_getcpuclockid(getpid(), &of_process) == 0 && pthread_getcpuclockid(main_thread, &of_main) == 0 && times(&ticks) != -1);
	long now[CLOCKS] = { clock() * 1000, ns(CLOCK_PROCESS_CPUTIME_ID), ns(CLOCK_THREAD_CPUTIME_ID), ns(of_process), ns(of_main),
		ticks.tms_utime * 10 * MS, ticks.tms_stime * 10 * MS, (ticks.tms_cutime + ticks.tms_cstime) * 10 * MS };
	read_usage(RUSAGE_SELF, now + 8);
	read_usage(RUSAGE_THREAD, now + 10);
	read_usage(RUSAGE_CHILDREN, now + 12);
	long most = 2 * (ns(CLOCK_MONOTONIC) - began) + 50 * MS;
	for (int i = 0; i < CLOCKS; i++)
		CHECK(last[i] <= now[i] && now[i] <= most);
	memcpy(last, now, sizeof now);
}

static void *spin(void *unused)
{
	for (;; rounds++)
		read_clocks();
	return unused;
}

/* A child starts from zero, and the clocks still advance. */
static void check(void)
{
	long before = ns(CLOCK_PROCESS_CPUTIME_ID);
	int status;
	if (fork() == 0) {
		int is_fresh = ns(CLOCK_PROCESS_CPUTIME_ID) < 100 * MS;
		while (ns(CLOCK_PROCESS_CPUTIME_ID) < 30 * MS) {}
		_exit(!is_fresh);
	}
	CHECK(wait(&status) > 0 && status == 0);
	for (long first = rounds; rounds < first + 2;)
		usleep(1000);
	CHECK(ns(CLOCK_PROCESS_CPUTIME_ID) > before);
	read_clocks();
}

int main(void)
{
	pthread_t spinner;
	began = ns(CLOCK_MONOTONIC);
	main_thread = pthread_self();
	while (ns(CLOCK_THREAD_CPUTIME_ID) < 150 * MS) {}
	CHECK(pthread_create(&spinner, 0, spin, 0) == 0);
	check();
	return serve(check);
}
