/* Keeps clients out of the queues for locks that version 6.5 has; they poll instead. The server grants a queued lock
 * even if a job has taken it meanwhile, and notices a job's release only after two leases.
 *
 * No option or replaceable function turns the queues off. So the hint that a client is willing to wait is taken out of
 * its request, whose form is that of RFC 5531 and RFC 8881. */
#include "preload.h"
#include <arpa/inet.h>

/* As in server/ganesha.rs. */
#define DESCRIPTORS_MAX (1 << 20)
#define LAST_FRAGMENT 0x80
#define NFS_PROGRAM 100003
#define SEQUENCE_WORDS 8

enum operation { GETATTR = 9, GETFH = 10, LOCK = 12, LOOKUP = 15, PUTFH = 22, PUTROOTFH = 24, SEQUENCE = 53 };
enum lock_type { READ_LT = 1, WRITE_LT, READW_LT, WRITEW_LT };

/* One thread at a time reads a connection. */
static struct { bool is_at_start, has_more_fragments; } connections[DESCRIPTORS_MAX];

struct request {
    uint32_t *words;
    size_t count, at;
};

/* Gives 0 beyond the end. */
static size_t next_word(struct request *request) {
    return request->at < request->count ? ntohl(request->words[request->at++]) : 0;
}

static void skip_array(struct request *request, size_t item_bytes) {
    size_t bytes = next_word(request) * item_bytes;
    request->at += (bytes + 3) / 4;
}

static void remove_hint(struct request request) {
    request.at = 3;
    if (next_word(&request) != NFS_PROGRAM) return;
    /* The version and procedure; the credentials and the verifier; the tag, minor version and number of operations. */
    request.at += 2;
    for (int part = 0; part < 2; part++) request.at++, skip_array(&request, 1);
    skip_array(&request, 1);
    request.at += 2;
    for (size_t operation; (operation = next_word(&request)) != LOCK;) {
        if (operation == SEQUENCE) request.at += SEQUENCE_WORDS;
        else if (operation == PUTFH || operation == LOOKUP) skip_array(&request, 1);
        else if (operation == GETATTR) skip_array(&request, 4);
        else if (operation != GETFH && operation != PUTROOTFH) return;
    }
    size_t type = next_word(&request);
    if (type == READW_LT) request.words[request.at - 1] = htonl(READ_LT);
    if (type == WRITEW_LT) request.words[request.at - 1] = htonl(WRITE_LT);
}

/* The server waits only for the header of a fragment. */
ssize_t recv(int fd, void *buffer, size_t size, int flags) {
    /* The thread that receives a request executes it, but another may send the reply. */
    progress = (struct progress){0};
    ssize_t length = NEXT(recv)(fd, buffer, size, flags);
    if (length <= 0 || fd >= DESCRIPTORS_MAX) return length;
    bool is_header = flags == MSG_WAITALL && length == 4;
    if (connections[fd].is_at_start) remove_hint((struct request){buffer, length / 4, 0});
    connections[fd].is_at_start = is_header && !connections[fd].has_more_fragments;
    if (is_header) connections[fd].has_more_fragments = !(*(uint8_t *)buffer & LAST_FRAGMENT);
    return length;
}

/* An unusual request keeps its hint. The server logs a false grant before its reply, and must not send that. */
int fputs(const char *line, FILE *log) {
    const char *source = strstr(line, "] ");
    static const char FALSE_GRANT[] = "] grant_nfsv4_blocking_lock :";
    if (source && NEXT(strncmp)(source, FALSE_GRANT, sizeof FALSE_GRANT - 1) == 0) {
        errno = EAGAIN;
        give_up("take a lock that it has promised to a client");
    }
    return NEXT(fputs)(line, log);
}
