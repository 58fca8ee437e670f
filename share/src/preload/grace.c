/* Keeps the grace period going until every former client is back or has expired.
 *
 * The server ends it once as many clients have finished reclaiming as its list of former clients has entries. A client
 * that unmounts and mounts again would count twice, and one that has expired could reclaim what others have had since.
 * So each entry admits a client only once. */
#include "preload.h"
#include <limits.h>
#include <pthread.h>
#include <search.h>
#include <stdlib.h>

#define GRACE_POLL_MICROSECONDS 250000
#define LEASE_POLL_SECONDS 1

extern void reaper_wake(void);

/* The entries that have admitted a client. The server keeps them until it ends. */
static void *admitted;
static pthread_mutex_t admitting = PTHREAD_MUTEX_INITIALIZER;

static int by_name(const void *one, const void *other) {
    return strcmp(one, other);
}

/* The server compares a client's name, "ADDRESS-(LENGTH:OWNER)", with each entry. Nothing else has this limit. */
int strncmp(const char *name, const char *entry, size_t limit) {
    int order = NEXT(strncmp)(name, entry, limit);
    if (order != 0 || limit != PATH_MAX || *name == '/' || !strstr(name, "-(")) return order;
    pthread_mutex_lock(&admitting);
    bool is_used = tfind(entry, &admitted, by_name);
    if (!tsearch(entry, &admitted, by_name)) give_up("record a client");
    pthread_mutex_unlock(&admitting);
    return is_used;
}

/* A client that leaves during the grace period is in both lists, and the next server must find it in neither. */
static void forget_former_client(const char *record) {
    const char *current = getenv("SSI_CLIENTS");
    size_t length = strlen(current);
    char former[2 * PATH_MAX];
    if (NEXT(strncmp)(record, current, length) != 0) return;
    snprintf(former, sizeof former, "%s%s", getenv("SSI_FORMER_CLIENTS"), record + length);
    if (NEXT(rmdir)(former) == 0 && !admitted) refuse("its search for former clients", "cannot be replaced");
}

/* This removes the record of a client that has left or expired. No reply need follow, but its locks go to others. */
int rmdir(const char *path) {
    if (is_serving) forget_former_client(path);
    int result = NEXT(rmdir)(path), error = errno;
    commit_changes();
    errno = error;
    return result;
}

/* By itself, the server looks only every ten seconds for the end of the grace period and of leases. */
static void *wake_reaper(void *mark) {
    while (access(mark, F_OK) == 0) {
        usleep(GRACE_POLL_MICROSECONDS);
        reaper_wake();
    }
    for (;; reaper_wake()) sleep(LEASE_POLL_SECONDS);
    return NULL;
}

void watch_clients(void) {
    pthread_t thread;
    errno = pthread_create(&thread, NULL, wake_reaper, getenv("SSI_GRACE_MARK"));
    if (errno) give_up("start a thread");
}
