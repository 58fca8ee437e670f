/* Corrects the attributes that the server reports. */
#include "preload.h"
#include <sys/statvfs.h>

/* The ACL's bit in the server's masks of attributes. */
#define ACL_ATTRIBUTE 0x20
/* Far more than the server's structure of attributes has. */
#define WORDS_MAX 512

/* The word of that structure that holds the change attribute. */
static int change_index = -1;
/* The inode whose attributes this thread has read last. */
static __thread uint64_t last_inode;

static uint64_t nanoseconds(struct timespec time) {
    return time.tv_sec * UINT64_C(1000000000) + time.tv_nsec;
}

/* A client validates its cache by the change attribute, which must follow the ctime alone. The server takes the mtime
 * if that is later, and so hides all changes of a file whose mtime is set to the same future time again. */
void posix2fsal_attributes_all(const struct stat64 *file, uint64_t *attributes) {
    NEXT(posix2fsal_attributes_all)(file, attributes);
    if (change_index >= 0) attributes[change_index] = nanoseconds(file->st_ctim);
    last_inode = file->st_ino;
    progress.is_removed = file->st_nlink == 0;
}

void prove_change_attribute(void) {
    struct stat64 sample = {.st_mode = S_IFREG, .st_ctim = {1234567890, 987654321}};
    uint64_t words[WORDS_MAX] = {0};
    int count = 0;
    NEXT(posix2fsal_attributes_all)(&sample, words);
    for (int index = 0; index < WORDS_MAX; index++)
        if (words[index] == nanoseconds(sample.st_ctim)) change_index = index, count++;
    if (count != 1) refuse("its change attribute", "has an unknown form");
}

/* Version 4.3 asks the filesystem's root for the free space, and so misses the quota of a directory. It has just read
 * the attributes of the file that the client means. */
int statvfs64(const char *path, struct statvfs64 *space) {
    if (!last_inode || strcmp(path, ROOT) != 0) return NEXT(statvfs64)(path, space);
    int fd = open_inode(last_inode, O_PATH);
    if (fd < 0) return -1;
    return fstatvfs64(fd, space) == 0 ? close(fd) : discard(fd);
}

/* The server would take a sticky directory without x bits for a referral to another server. */
bool fsal_common_is_referral(void) { return false; }

/* Some builds translate between POSIX ACLs and those of NFS, which loses rights, and read them with each stat. */
uint64_t fsal_supported_attrs(void *filesystem) { return NEXT(fsal_supported_attrs)(filesystem) & ~ACL_ATTRIBUTE; }
struct status vfs_sub_getattrs(void) { return (struct status){0, 0}; }
