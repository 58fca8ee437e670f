/* reader FILE: reads FILE into a ring of buffers all the time, and checks every byte of a buffer before it reuses it. */
#include "serve.h"
#include <fcntl.h>

enum { SLOTS = 24, PIECES = 7, PIECE = 256 << 10 };
static unsigned char ring[SLOTS][PIECE] __attribute__((aligned(4096))), pieces[PIECES][PIECE];
static volatile long reads;
static int file;

static void *read_for_ever(void *unused)
{
	for (;; reads++) {
		CHECK(reads < SLOTS || !memcmp(ring[reads % SLOTS], pieces[(reads - SLOTS) % PIECES], PIECE));
		CHECK(pread(file, ring[reads % SLOTS], PIECE, reads % PIECES * PIECE) == PIECE);
		usleep(2000);
	}
	return unused;
}

static void check_all_slots(void)
{
	for (long first = reads; reads <= first + SLOTS;)
		usleep(1000);
}

int main(int argc, char **argv)
{
	pthread_t reader;
	for (int piece = 0; piece < PIECES; piece++)
		memset(pieces[piece], piece + 1, PIECE);
	file = open(argv[1], O_RDWR | O_CREAT | O_DIRECT, 0600);
	CHECK(write(file, pieces, sizeof pieces) == sizeof pieces && pthread_create(&reader, 0, read_for_ever, 0) == 0);
	check_all_slots();
	return serve(check_all_slots);
}
