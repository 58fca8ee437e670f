/* Proves before the first request that the server calls this library, and refuses it otherwise. A linker or compiler
 * can bind a call so that no preloaded library gets it, and the server would then be wrong without a sign. */
#include "preload.h"
#include <link.h>

/* The calls that each part of the server must make to this library. */
static const char CORE_CALLS[] = "fsal_test_access fsal_open2 fsal_reopen2 fsal_supported_attrs dlopen fputs rmdir "
                                 "rpcb_unset setmntent sigwait statfs64 strncmp svc_reg";
static const char RPC_CALLS[] = "listen recv sendmsg";
static const char PLUG_IN_CALLS[] =
    "close fchmod fchown fcntl64 fsal_common_is_referral fstat64 fstatat64 fsync ftruncate64 linkat name_to_handle_at "
    "open_by_handle_at openat64 posix2fsal_attributes_all readlinkat to_vfs_dirent vfs_close2 vfs_getattr2 "
    "vfs_readents vfs_setattr2 vfs_sub_getattrs vfs_write2";

void *plug_in;
bool is_serving;

void refuse(const char *subject, const char *flaw) {
    dprintf(STDERR_FILENO, "ssi: this build of nfs-ganesha cannot serve shares, because %s %s; install Debian's, or "
                           "build it without -Bsymbolic-functions and -flto\n", subject, flaw);
    _exit(1);
}

static struct link_map *object_at(const void *address) {
    Dl_info symbol;
    void *object;
    return dladdr1(address, &symbol, &object, RTLD_DL_LINKMAP) ? object : NULL;
}

/* The loader has already made the addresses among these entries absolute. */
static uintptr_t dynamic_entry(const struct link_map *object, int tag) {
    for (const Elf64_Dyn *entry = object->l_ld; entry->d_tag != DT_NULL; entry++)
        if (entry->d_tag == tag) return entry->d_un.d_val;
    return 0;
}

/* Whether the object refers to the function, and the loader has bound each reference to this library. */
static bool is_replaced(const struct link_map *object, const char *function) {
    static const int TABLES[][2] = {{DT_JMPREL, DT_PLTRELSZ}, {DT_RELA, DT_RELASZ}};
    const Elf64_Sym *symbols = (void *)dynamic_entry(object, DT_SYMTAB);
    const char *names = (void *)dynamic_entry(object, DT_STRTAB);
    bool is_used = false;
    for (int table = 0; table < 2; table++) {
        const Elf64_Rela *relocation = (void *)dynamic_entry(object, TABLES[table][0]);
        for (size_t left = dynamic_entry(object, TABLES[table][1]) / sizeof *relocation; left--; relocation++) {
            if (strcmp(names + symbols[ELF64_R_SYM(relocation->r_info)].st_name, function) != 0) continue;
            if (object_at(*(void **)(object->l_addr + relocation->r_offset)) != object_at(&plug_in)) return false;
            is_used = true;
        }
    }
    return is_used;
}

static void prove_calls(const struct link_map *object, const char *functions) {
    char function[64];
    for (int length; sscanf(functions, "%63s%n", function, &length) == 1; functions += length)
        if (!object || !is_replaced(object, function)) refuse(function, "cannot be replaced in it");
}

void prove_core(void) {
    prove_calls(object_at(dlsym(RTLD_NEXT, "nfs_start")), CORE_CALLS);
    prove_calls(object_at(dlsym(RTLD_NEXT, "svc_reg")), RPC_CALLS);
}

/* The server loads its plug-in so that it would bypass this library. */
void *dlopen(const char *path, int flags) {
    void *handle = NEXT(dlopen)(path, flags & ~RTLD_DEEPBIND);
    if (!path || !strstr(path, "libfsalvfs")) return handle;
    if (!handle) refuse("its plug-in does not load:", dlerror());
    plug_in = handle;
    prove_calls(object_at(dlsym(handle, "vfs_close2")), PLUG_IN_CALLS);
    /* The place of this call depends on the version. */
    prove_calls(object_at(dlsym(RTLD_DEFAULT, "vfs_utimes") ?: dlsym(handle, "vfs_utimes")), "futimens");
    return handle;
}

/* The server opens its port when it has read its list of clients and exported its directories. */
int listen(int socket, int backlog) {
    /* Without any directory to serve, it loads no plug-in. */
    errno = ENOENT;
    if (plug_in && !are_structures_proven) give_up("export any directory");
    is_serving = true;
    return NEXT(listen)(socket, backlog);
}
