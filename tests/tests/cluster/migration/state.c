/* state MIB [DIRECTORY]: a process with as many kinds of state as can move. It prints its pid, then checks all of that state for each
 * line of input and answers with the line and its host name. At the end of input it exits with 7. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

#define CHECK(condition) do if (!(condition)) { printf("FAILED line %d: %s (errno %d)\n", __LINE__, #condition, errno); _exit(1); } while (0)
#define PAGE 4096

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static char *memory, alternate[1 << 16];
static unsigned *versions, pages;
static int log_fd = -1, wake[2];
static volatile int alarms, signalled, ticks;

static void on_signal(int number) { if (number == SIGALRM) alarms++; else signalled++; }
static unsigned *cell(unsigned page) { return (unsigned *)(memory + (size_t)page * PAGE + page % 1024 * 4); }

/* Writes, discards and remaps memory all the time, and logs consecutive numbers. */
static void *churn(void *unused)
{
	unsigned seed = 1, next = 1;
	pid_t tid = gettid();
	for (;;) {
		pthread_mutex_lock(&lock);
		for (int i = 0; i < 20; i++) {
			unsigned page = rand_r(&seed) % pages;
			CHECK(*cell(page) == versions[page]);
			if (i == 0) {
				madvise(memory + (size_t)page * PAGE, PAGE, MADV_DONTNEED);
				versions[page] = 0;
			} else
				*cell(page) = versions[page] = next++;
		}
		if (++ticks % 400 == 0) {
			size_t size = (size_t)pages * PAGE;
			void *place = mmap(0, size, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
			memory = mremap(memory, size, size, MREMAP_MAYMOVE | MREMAP_FIXED, place);
		}
		if (log_fd >= 0 && ticks % 10 == 0)
			CHECK(dprintf(log_fd, "%d\n", ticks / 10) > 0);
		pthread_mutex_unlock(&lock);
		CHECK(gettid() == tid && usleep(2000) == 0);
	}
	return unused;
}

/* Keeps a pattern in a vector register across sleeps. */
static void *vectors(void *unused)
{
	for (;;) {
		unsigned long in[2] = { 0x1122334455667788, ticks }, out[2];
		struct timespec nap = { 0, 20000000 };
		long result = 35;
		__asm__ volatile("movdqu %2, %%xmm9; syscall; movdqu %%xmm9, %0"
				 : "=m"(out), "+a"(result) : "m"(in), "D"(&nap), "S"(&nap) : "rcx", "r11", "xmm9", "memory");
		CHECK(result == 0 && !memcmp(in, out, sizeof in));
	}
	return unused;
}

static void *sleeper(void *unused) { struct timespec left = { 9999, 0 }; nanosleep(&left, &left); CHECK(!"woken"); return unused; }
static void *poller(void *unused) { poll(&(struct pollfd){ wake[0], POLLIN, 0 }, 1, -1); CHECK(!"woken"); return unused; }

int main(int argc, char **argv)
{
	char line[256], host[64], program[256] = "", now[256] = "", byte;
	int own[2], counted = -1, lines = 0;
	pid_t pid = getpid(), parent = getppid(), group = getpgrp(), session = getsid(0);
	uid_t uid = getuid();
	pthread_t threads[4];
	void *(*bodies[])(void *) = { churn, vectors, sleeper, poller };
	struct timespec last = { 0, 0 }, clock;
	struct sigevent quiet = { .sigev_notify = SIGEV_NONE };
	struct itimerspec setting = { .it_value = { 5000, 0 } };
	timer_t timer;
	sigset_t set, all;

	setvbuf(stdout, 0, _IOLBF, 0);
	pages = atoi(argv[1]) * 256;
	memory = mmap(0, (size_t)pages * PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
	versions = calloc(pages, sizeof *versions);
	for (unsigned page = 0; page < pages; page++)
		*cell(page) = versions[page] = ~page;
	char *hidden = mmap(0, PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
	*hidden = 42;
	mprotect(hidden, PAGE, PROT_NONE);
	if (argc > 2) {
		CHECK(chdir(argv[2]) == 0);
		log_fd = open("log", O_WRONLY | O_CREAT | O_TRUNC | O_CLOEXEC, 0444);
		counted = open("counted", O_RDWR | O_CREAT | O_TRUNC, 0600);
		CHECK(log_fd >= 0 && dup2(counted, 40) == 40);
	}
	int source = open(argv[0], O_RDONLY), zero = open("/dev/zero", O_RDONLY);
	CHECK(lseek(source, 1, SEEK_SET) == 1 && pipe(own) == 0 && pipe(wake) == 0 && write(own[1], "x", 1) == 1);
	CHECK(readlink("/run/ssi/localproc/self/exe", program, sizeof program) > 0);
	umask(027);
	setrlimit(RLIMIT_CORE, &(struct rlimit){ 0, 12345 });
	sigaltstack(&(stack_t){ alternate, 0, sizeof alternate }, 0);
	sigaction(SIGALRM, &(struct sigaction){ .sa_handler = on_signal, .sa_flags = SA_RESTART }, 0);
	sigaction(SIGUSR1, &(struct sigaction){ .sa_handler = on_signal, .sa_flags = SA_RESTART }, 0);
	sigfillset(&all);
	sigemptyset(&set);
	sigaddset(&set, SIGRTMIN);
	sigaddset(&set, SIGRTMIN + 1);
	sigprocmask(SIG_SETMASK, &all, 0);
	for (int i = 0; i < 4; i++)
		pthread_create(&threads[i], 0, bodies[i], 0);
	sigprocmask(SIG_SETMASK, &set, 0);
	sigqueue(pid, SIGRTMIN, (union sigval){ 5 });
	pthread_sigqueue(pthread_self(), SIGRTMIN, (union sigval){ 4 });
	setitimer(ITIMER_REAL, &(struct itimerval){ { 0, 50000 }, { 0, 50000 } }, 0);
	/* Returning home with a POSIX timer needs Linux 6.15. */
	int has_timer = prctl(77, 2, 0, 0, 0) >= 0;
	for (int i = 0; has_timer && i < 3; i++)
		CHECK(timer_create(CLOCK_MONOTONIC, &quiet, &timer) == 0 && timer_settime(timer, 0, &setting, 0) == 0);
	printf("%d\n", pid);

	while (fgets(line, sizeof line, stdin)) {
		struct rlimit limit;
		stack_t stack;
		cpu_set_t processors;
#ifdef RESTARTED
		parent = getppid(), group = getpgrp(), session = getsid(0);
#endif
		CHECK(getpid() == pid && getppid() == parent && getpgrp() == group && getsid(0) == session);
		CHECK(getuid() == uid && geteuid() == uid && umask(027) == 027);
		CHECK(getrlimit(RLIMIT_CORE, &limit) == 0 && limit.rlim_max == 12345);
		CHECK(sigaltstack(0, &stack) == 0 && stack.ss_sp == alternate);
		CHECK(readlink("/run/ssi/localproc/self/exe", now, sizeof now) > 0 && !strcmp(now, program));
		CHECK(lseek(source, 0, SEEK_CUR) == 1 && pread(source, &byte, 1, 1) == 1 && byte == 'E');
		CHECK(read(zero, &byte, 1) == 1 && read(own[0], &byte, 1) == 1 && byte == 'x' && write(own[1], "x", 1) == 1);
		CHECK(!has_timer || (timer_gettime(timer, &setting) == 0 && setting.it_value.tv_sec > 4000));
		clock_gettime(CLOCK_MONOTONIC, &clock);
		CHECK(clock.tv_sec >= last.tv_sec && (!last.tv_sec || clock.tv_sec < last.tv_sec + 600));
		last = clock;
		for (int i = 0; i < 4; i++)
			CHECK(pthread_kill(threads[i], 0) == 0 && pthread_getaffinity_np(threads[i], sizeof processors, &processors) == 0);
		if (counted >= 0)
			CHECK(write(counted, "x", 1) == 1 && lseek(40, 0, SEEK_CUR) == ++lines && fcntl(log_fd, F_GETFD) == FD_CLOEXEC && !access("log", F_OK));
		pthread_mutex_lock(&lock);
		for (unsigned page = 0; page < pages; page++)
			CHECK(*cell(page) == versions[page]);
		pthread_mutex_unlock(&lock);
		CHECK(sbrk(PAGE) != (void *)-1);
		for (int before = alarms, earlier = ticks; alarms == before || ticks == earlier;)
			usleep(1000);
		while (!strcmp(line, "signal\n") && !signalled)
			usleep(1000);
		gethostname(host, sizeof host);
		line[strcspn(line, "\n")] = 0;
		printf("%s %s\n", line, host);
	}
	siginfo_t info;
	for (int value = 4; value <= 5; value++)
		CHECK(sigtimedwait(&set, &info, &(struct timespec){ 0, 0 }) == SIGRTMIN && info.si_value.sival_int == value);
	CHECK(sigtimedwait(&set, &info, &(struct timespec){ 0, 0 }) == -1);
	CHECK(mprotect(hidden, PAGE, PROT_READ) == 0 && *hidden == 42);
	pthread_mutex_lock(&lock);
	return 7;
}
