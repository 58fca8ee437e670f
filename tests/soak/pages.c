/* Copies to or from a mapping and survives SIGBUS, which Python cannot do by itself. */
#include <setjmp.h>
#include <signal.h>
#include <string.h>

#define PAGE 4096

static sigjmp_buf refused;

static void on_sigbus(int number) { siglongjmp(refused, number); }

/* Copies one page of the mapping at a time. Returns how many bytes came before the first page that was refused. */
size_t copy_pages(char *mapping, size_t offset, char *buffer, size_t length, int is_store) {
    volatile size_t done = 0;
    signal(SIGBUS, on_sigbus);
    if (sigsetjmp(refused, 1) == 0) {
        while (done < length) {
            char *at = mapping + offset + done;
            size_t count = PAGE - (offset + done) % PAGE;
            if (count > length - done) count = length - done;
            memcpy(is_store ? at : buffer + done, is_store ? buffer + done : at, count);
            done += count;
        }
    }
    signal(SIGBUS, SIG_DFL);
    return done;
}
