/* Has guard pages from madvise(2), as glibc 2.42 puts below each thread's stack: in used memory, and in memory that is untouched. */
#include "serve.h"
#include <sys/mman.h>

enum { PAGE = 4096, PAGES = 2048, GUARD_INSTALL = 102 };
static char *used, *untouched;
static int probe[2];

static int is_guard(char *page)
{
	char byte;
	return write(probe[1], page, 1) == 1 ? read(probe[0], &byte, 1) != 1 : errno == EFAULT;
}

static void check(void)
{
	for (int page = 0; page < PAGES; page++)
		CHECK(page % 500 == 0 ? is_guard(used + page * PAGE) : used[page * PAGE] == (char)page);
	CHECK(is_guard(untouched));
}

int main(void)
{
	used = mmap(0, PAGES * PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
	untouched = mmap(0, 4 * PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
	if (madvise(untouched, PAGE, GUARD_INSTALL))
		return puts("unsupported");
	for (int page = 0; page < PAGES; page++) {
		used[page * PAGE] = page;
		CHECK(page % 500 || madvise(used + page * PAGE, PAGE, GUARD_INSTALL) == 0);
	}
	CHECK(pipe(probe) == 0);
	return serve(check);
}
