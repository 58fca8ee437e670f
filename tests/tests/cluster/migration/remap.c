/* Rearranges its memory as soon as it finds itself on another node, which at home is while the pages still arrive. */
#include "serve.h"
#include <sys/mman.h>
#include <sys/wait.h>

#define PART (4L << 20)
#define WORDS (PART / 8)
static long *memory;
static _Atomic char settled;

static char node(void)
{
	char host[64];
	gethostname(host, sizeof host);
	return host[4];
}

static long *part(int number) { return memory + number * WORDS; }

/* Part `number` has what part `from` had, or zeros if that is -1. */
static void expect(int number, long from)
{
	for (long word = WORDS - 512; word >= 0; word -= 512)
		CHECK(part(number)[word] == (from < 0 ? 0 : from * WORDS + word + 1));
}

static void *rearrange(void *unused)
{
	for (int status, ends[2];;) {
		for (long word = 0; word < 8 * WORDS; word += 512)
			memory[word] = word + 1;
		for (settled = node(); node() == settled;)
			usleep(200);
		long passed;
		CHECK(pipe(ends) == 0 && write(ends[1], part(3), 8) == 8 && read(ends[0], &passed, 8) == 8 && passed == 3 * WORDS + 1);
		CHECK(close(ends[0]) == 0 && close(ends[1]) == 0);
		CHECK(madvise(part(7), PART, MADV_DONTNEED) == 0);
		CHECK(mremap(part(6), PART, PART, MREMAP_MAYMOVE | MREMAP_FIXED, part(5)) == part(5));
		CHECK(mmap(part(6), PART, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0) == part(6));
		CHECK(mprotect(part(4) + 512, 4096, PROT_READ) == 0);
		pid_t child = fork();
		for (int number = 7; number >= 0; number--)
			expect(number, number > 5 ? -1 : number == 5 ? 6 : number);
		if (!child)
			_exit(0);
		CHECK(waitpid(child, &status, 0) == child && status == 0 && mprotect(part(4), PART, PROT_READ | PROT_WRITE) == 0);
	}
	return unused;
}

static void check(void)
{
	while (settled != node())
		usleep(1000);
}

int main(void)
{
	pthread_t thread;
	memory = mmap(0, 8 * PART, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
	CHECK(pthread_create(&thread, 0, rearrange, 0) == 0);
	check();
	return serve(check);
}
