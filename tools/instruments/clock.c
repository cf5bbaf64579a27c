// Moves two clocks of a process: the date, and the raw monotonic clock on which metad counts the cluster's uptime.
// The clocks of leases, of Raft and of network timeouts keep their pace. faketime cannot tell the monotonic clocks apart.
//
// Load it with LD_PRELOAD. BLOCKD_CLOCK_FILE names a file with the two offsets, which all processes of a cluster map,
// so that they move at the same instant. tests/e2e/src/clock.rs builds and uses this library.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

static struct {
    _Atomic uint64_t date_ms, uptime_ms;
} *ahead;

static int (*real_clock_gettime)(clockid_t, struct timespec *);

__attribute__((constructor)) static void map_offsets(void) {
    const char *path = getenv("BLOCKD_CLOCK_FILE");
    int file = path ? open(path, O_RDONLY) : -1;
    ahead = mmap(NULL, sizeof *ahead, PROT_READ, MAP_SHARED, file, 0);
    if (ahead == MAP_FAILED) {
        fprintf(stderr, "cannot map the file that BLOCKD_CLOCK_FILE names\n");
        _exit(1);
    }
    close(file);
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int status = real_clock_gettime(clock, time);
    if (status != 0 || (clock != CLOCK_REALTIME && clock != CLOCK_MONOTONIC_RAW)) return status;
    uint64_t ms = clock == CLOCK_REALTIME ? ahead->date_ms : ahead->uptime_ms;
    // The sum wraps around if the offset is negative.
    uint64_t nanos = time->tv_sec * UINT64_C(1000000000) + time->tv_nsec + ms * 1000000;
    time->tv_sec = nanos / 1000000000;
    time->tv_nsec = nanos % 1000000000;
    return 0;
}
