// Counts the allocations and copies of blockd's shards: the main thread, and the threads named shard-N. It also counts
// the live heap of the whole process, which is the memory that has been allocated and not yet freed.
//
// Load it with LD_PRELOAD, and set BLOCKD_COUNTS_DIR. The counters are a file in that directory, named after the
// process id, so reading them does not disturb the process. tests/e2e/src/counts.rs builds and uses this library.
//
// It sees only calls into glibc. That leaves out the short moves that the compiler inlines, the copy inside realloc,
// and the output of a cipher. Compile it with -fno-builtin, or the compiler makes these functions call themselves.
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <malloc.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <unistd.h>

// glibc's other names for the functions that this library replaces. Unlike dlsym, they work before any constructor.
void *__libc_malloc(size_t size);
void *__libc_calloc(size_t count, size_t size);
void *__libc_realloc(void *old, size_t size);
void *__libc_memalign(size_t alignment, size_t size);
void __libc_free(void *allocation);
void *__memmove_chk(void *to, const void *from, size_t length, size_t room);

// A shorter copy is usually a struct that is moved by value, and a longer one is data.
enum { SHORT_COPY_BYTES = 1024 };
// The alignment and the least size of a buffer for direct I/O.
enum { PAGE_BYTES = 4096 };

static struct counters {
    _Atomic uint64_t allocations, copies, copied_bytes, short_copy_bytes;
    _Atomic int64_t live_allocations, live_bytes, live_buffer_bytes;
} *process_counters;

// Null on every thread that is not a shard.
static __thread __attribute__((tls_model("initial-exec"))) struct counters *counters;

// A Rust thread calls this for itself when it starts.
int pthread_setname_np(pthread_t thread, const char *name) {
    if (!pthread_equal(thread, pthread_self())) return ENOSYS;
    if (strncmp(name, "shard-", 6) == 0) counters = process_counters;
    return prctl(PR_SET_NAME, name) == 0 ? 0 : errno;
}

__attribute__((constructor)) static void map_counters(void) {
    const char *dir = getenv("BLOCKD_COUNTS_DIR");
    if (!dir) return;
    char path[PATH_MAX];
    snprintf(path, sizeof path, "%s/%d", dir, getpid());
    int file = open(path, O_RDWR | O_CREAT | O_TRUNC, 0600);
    void *mapped = MAP_FAILED;
    if (file >= 0 && ftruncate(file, sizeof *counters) == 0)
        mapped = mmap(NULL, sizeof *counters, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (mapped == MAP_FAILED) {
        fprintf(stderr, "cannot create the counters in %s: %m\n", path);
        _exit(1);
    }
    close(file);
    counters = process_counters = mapped;
}

// Adds an allocation to the live heap if `sign` is 1, and removes it if `sign` is -1.
static void count_live(void *allocation, int64_t sign) {
    if (!process_counters || !allocation) return;
    int64_t bytes = malloc_usable_size(allocation);
    process_counters->live_allocations += sign;
    process_counters->live_bytes += sign * bytes;
    if ((uintptr_t)allocation % PAGE_BYTES == 0 && bytes >= PAGE_BYTES)
        process_counters->live_buffer_bytes += sign * bytes;
}

static void *counted(void *allocation) {
    if (counters) counters->allocations++;
    count_live(allocation, 1);
    return allocation;
}

void *malloc(size_t size) { return counted(__libc_malloc(size)); }
void *calloc(size_t count, size_t size) { return counted(__libc_calloc(count, size)); }
void *aligned_alloc(size_t alignment, size_t size) { return counted(__libc_memalign(alignment, size)); }
void *memalign(size_t alignment, size_t size) { return aligned_alloc(alignment, size); }

void *realloc(void *old, size_t size) {
    count_live(old, -1);
    void *moved = __libc_realloc(old, size);
    // A failure leaves the old allocation in place, whereas a size of 0 frees it.
    if (!moved && size > 0) count_live(old, 1);
    return counted(moved);
}

void free(void *allocation) {
    count_live(allocation, -1);
    __libc_free(allocation);
}

int posix_memalign(void **allocation, size_t alignment, size_t size) {
    *allocation = aligned_alloc(alignment, size);
    return *allocation ? 0 : ENOMEM;
}

void *memmove(void *to, const void *from, size_t length) {
    if (counters) {
        counters->copies++;
        counters->copied_bytes += length;
        if (length < SHORT_COPY_BYTES) counters->short_copy_bytes += length;
    }
    return __memmove_chk(to, from, length, SIZE_MAX);
}

void *memcpy(void *to, const void *from, size_t length) { return memmove(to, from, length); }
