/* Keeps a pattern in an AMX tile. */
#include "serve.h"
#include <sys/syscall.h>

enum { REQUEST_PERMISSION = 0x1023, TILE_DATA = 18 };
static char pattern[16 * 64];

static void check(void)
{
	char found[sizeof pattern];
	__asm__ volatile("tilestored %%tmm3, (%0,%1,1)" : : "r"(found), "r"(64L) : "memory");
	CHECK(!memcmp(found, pattern, sizeof pattern));
}

int main(void)
{
	char configuration[64] = { [0] = 1, [16 + 2 * 3] = 64, [48 + 3] = 16 };
	if (syscall(SYS_arch_prctl, REQUEST_PERMISSION, TILE_DATA))
		return puts("unsupported");
	for (size_t i = 0; i < sizeof pattern; i++)
		pattern[i] = i % 251;
	__asm__ volatile("ldtilecfg (%0); tileloadd (%1,%2,1), %%tmm3" : : "r"(configuration), "r"(pattern), "r"(64L) : "memory");
	return serve(check);
}
