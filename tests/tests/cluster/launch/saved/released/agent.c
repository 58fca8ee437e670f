// Stands in for the job agent in the fixture, because a real one needs the release's program and libraries. It speaks
// the released protocol. Its rank has words in memory, a pipe, shared memory, a file in /tmp and a TCP connection.
#include <fcntl.h>
#include <netinet/in.h>
#include <sys/mman.h>
#include <sys/syscall.h>

#define CALL(name, ...) call(SYS_##name, (long[6]){__VA_ARGS__})
enum { OUTPUT = 1, CHANNEL = 3, FINISH_TAG = 0x1a, STEP_TAG = 0x62, ATTEMPT_TAG = 0x10 };

static long call(long number, long *a) {
    register long r10 asm("r10") = a[3], r8 asm("r8") = a[4], r9 asm("r9") = a[5];
    asm volatile("syscall" : "+a"(number) : "D"(a[0]), "S"(a[1]), "d"(a[2]), "r"(r10), "r"(r8), "r"(r9)
                 : "rcx", "r11", "memory");
    return number;
}

static void send_frame(int fd, char *head, int head_length, char *body, int body_length) {
    int length = head_length + body_length;
    CALL(write, fd, (long)&length, 4), CALL(write, fd, (long)head, head_length), CALL(write, fd, (long)body, body_length);
}

static void print(char *text, int length) { send_frame(OUTPUT, (char[]){0x1a, length}, 2, text, length); }

static void rank(int gate) {
    struct sockaddr_in address = {AF_INET, 0x581b, {0x0100007f}};
    int ends[2], listener = CALL(socket, AF_INET, SOCK_STREAM), client = CALL(socket, AF_INET, SOCK_STREAM);
    CALL(bind, listener, (long)&address, sizeof address), CALL(listen, listener, 1);
    CALL(connect, client, (long)&address, sizeof address), CALL(write, client, (long)"tcp ", 4);
    CALL(pipe, (long)ends), CALL(write, ends[1], (long)"pipe ", 5);
    int sources[] = {CALL(accept, listener), ends[0], CALL(open, (long)"/tmp/file", O_RDWR | O_CREAT, 0600)};
    CALL(pwrite64, sources[2], (long)"file ", 5);
    char word[8], *shared = (char *)CALL(mmap, 0, 4096, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1);
    for (int at = 0; at < 7; at++) shared[at] = "shared\n"[at];
    print("started\n", 8);
    CALL(read, gate, (long)word, 1);
    for (int at = 0; at < 3; at++) print(word, CALL(read, sources[at], (long)word, sizeof word));
    print(shared, 7);
    CALL(exit, 7);
}

__attribute__((force_align_arg_pointer)) void _start(void) {
    static char order[1 << 16];
    int gate[2], length, status;
    // The image holds a program that has no file.
    CALL(unlink, (long)"/run/ssi/bin/ssi-job-agent"), CALL(pipe, (long)gate);
    if (!CALL(fork)) CALL(close, CHANNEL), rank(gate[0]);
    while (CALL(recvfrom, CHANNEL, (long)&length, 4, MSG_WAITALL) == 4) {
        CALL(recvfrom, CHANNEL, (long)order, length, MSG_WAITALL);
        if (order[0] == FINISH_TAG) break;
        if (order[0] == STEP_TAG && order[2] == ATTEMPT_TAG) {
            send_frame(CHANNEL, "\x8a\x01", 2, order + 1, length - 1);
            send_frame(OUTPUT, "\x28", 1, order + 3, length - 3);
        } else if (order[0] == STEP_TAG) {
            CALL(write, gate[1], (long)"", 1), CALL(wait4, -1, (long)&status);
            send_frame(CHANNEL, "\x0a\x03\x18", 3, (char[]){status | 0x80, status >> 7}, 2);
        }
    }
    CALL(exit, 0);
}
