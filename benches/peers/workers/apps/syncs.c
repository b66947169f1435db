// Preloaded into a server, this makes each sync take at least $SYNC_US microseconds.
//
// In Millpond's shard thread it also measures the time in and between syncs, and keeps the figures in $SYNC_FIGURES.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

// In nanoseconds. The bench reads and clears them while the broker runs.
static volatile struct {
    int64_t in_syncs, cpu_between, longest_cpu_between;
} *figures;
static int64_t sync_ns;
// The thread's CPU time at the end of its last sync.
static __thread int64_t cpu_at_end;

__attribute__((constructor)) static void start(void) {
    const char *us = getenv("SYNC_US"), *path = getenv("SYNC_FIGURES");
    sync_ns = us ? 1000 * atoll(us) : 0;
    if (!path) return;
    figures = mmap(NULL, sizeof *figures, PROT_READ | PROT_WRITE, MAP_SHARED, open(path, O_RDWR | O_CLOEXEC), 0);
    if (figures == MAP_FAILED) abort();
}

static int64_t read_ns(clockid_t clock) {
    struct timespec now;
    clock_gettime(clock, &now);
    return now.tv_sec * 1000000000 + now.tv_nsec;
}

static int is_shard(void) {
    static __thread char name[16];
    if (!name[0]) prctl(PR_GET_NAME, name);
    return figures && strcmp(name, "millpond-shard") == 0;
}

static long sync_by(long call, int file, const void *bytes, size_t length, off64_t offset) {
    if (is_shard() && cpu_at_end) {
        int64_t between = read_ns(CLOCK_THREAD_CPUTIME_ID) - cpu_at_end;
        figures->cpu_between += between;
        if (between > figures->longest_cpu_between) figures->longest_cpu_between = between;
    }
    int64_t started_at = read_ns(CLOCK_MONOTONIC), end = started_at + sync_ns;
    long result = syscall(call, file, bytes, length, offset);
    struct timespec until = {end / 1000000000, end % 1000000000};
    while (sync_ns && clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, NULL) == EINTR) continue;
    if (is_shard()) {
        figures->in_syncs += read_ns(CLOCK_MONOTONIC) - started_at;
        cpu_at_end = read_ns(CLOCK_THREAD_CPUTIME_ID);
    }
    return result;
}

int fsync(int file) { return sync_by(SYS_fsync, file, NULL, 0, 0); }

int fdatasync(int file) { return sync_by(SYS_fdatasync, file, NULL, 0, 0); }

ssize_t pwrite64(int file, const void *bytes, size_t length, off64_t offset) {
    if (fcntl(file, F_GETFL) & O_DSYNC) return sync_by(SYS_pwrite64, file, bytes, length, offset);
    return syscall(SYS_pwrite64, file, bytes, length, offset);
}
