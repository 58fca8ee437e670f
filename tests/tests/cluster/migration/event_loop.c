/* Holds the kernel objects of an event loop, and shared memory of its own. */
#include "serve.h"
#include <signal.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/timerfd.h>

static int poller, counter, timer, signals, pair[2];
static char *shared;

static void check(void)
{
	struct epoll_event events[4];
	struct itimerspec setting;
	struct signalfd_siginfo info;
	eventfd_t count;
	char text[8];
	CHECK(epoll_wait(poller, events, 4, 0) == 3 && events[0].data.u32 + events[1].data.u32 + events[2].data.u32 == 7);
	CHECK(eventfd_read(counter, &count) == 0 && count == 5 && read(pair[0], text, sizeof text) == 3 && !strcmp(text, "ab"));
	CHECK(read(signals, &info, sizeof info) > 0 && info.ssi_signo == SIGUSR1 && epoll_wait(poller, events, 4, 0) == 0);
	CHECK(timerfd_gettime(timer, &setting) == 0 && setting.it_value.tv_sec > 4000 && shared[9000]++ == 42);
}

int main(void)
{
	sigset_t set;
	CHECK(!sigemptyset(&set) && !sigaddset(&set, SIGUSR1) && !sigprocmask(SIG_BLOCK, &set, 0) && !raise(SIGUSR1));
	poller = epoll_create1(0), counter = eventfd(5, 0), timer = timerfd_create(CLOCK_MONOTONIC, 0), signals = signalfd(-1, &set, 0);
	CHECK(socketpair(AF_UNIX, SOCK_STREAM, 0, pair) == 0 && write(pair[1], "ab", 3) == 3);
	CHECK(timerfd_settime(timer, 0, &(struct itimerspec){ .it_value.tv_sec = 5000 }, 0) == 0);
	int watched[] = { counter, pair[0], signals, timer };
	for (int i = 0; i < 4; i++)
		CHECK(epoll_ctl(poller, EPOLL_CTL_ADD, watched[i], &(struct epoll_event){ EPOLLIN, { .u32 = 1 << i } }) == 0);
	shared = mmap(0, 1 << 16, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
	shared[9000] = 42;
	return serve(check);
}
