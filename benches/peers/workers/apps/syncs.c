// Preloaded into a server, this makes each sync take at least $SYNC_US microseconds.
//
// It also measures Millpond's commits, and keeps the figures in $SYNC_FIGURES. The shard thread makes a commit's sync
// itself, or passes it to a writer thread if commits overlap.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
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
    // The time with at least one commit's sync in progress, and the shard's CPU time between commits.
    int64_t in_syncs, cpu_between, longest_cpu_between;
} *figures;
static int64_t sync_ns;

// Guards the figures and the variables below it.
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static int syncs_in_progress;
static int64_t in_syncs_since;
// The shard's CPU clock, and its reading at the last commit. Both are known from the shard's first own sync.
static clockid_t shard_clock;
static int64_t shard_cpu_at_commit;

enum thread { OTHER, SHARD, WRITER };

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

static enum thread this_thread(void) {
    static __thread char name[16];
    if (!name[0]) prctl(PR_GET_NAME, name);
    return !strcmp(name, "millpond-shard") ? SHARD : !strcmp(name, "millpond-write") ? WRITER : OTHER;
}

static void begin_commit(void) {
    pthread_mutex_lock(&lock);
    if (shard_cpu_at_commit) {
        int64_t between = read_ns(shard_clock) - shard_cpu_at_commit;
        shard_cpu_at_commit += between;
        figures->cpu_between += between;
        if (between > figures->longest_cpu_between) figures->longest_cpu_between = between;
    }
    if (!syncs_in_progress++) in_syncs_since = read_ns(CLOCK_MONOTONIC);
    pthread_mutex_unlock(&lock);
}

static void end_commit(enum thread thread) {
    pthread_mutex_lock(&lock);
    int64_t now = read_ns(CLOCK_MONOTONIC);
    figures->in_syncs += now - in_syncs_since;
    in_syncs_since = now;
    syncs_in_progress--;
    // The CPU time of the shard's own sync is no work between commits.
    if (thread == SHARD && !pthread_getcpuclockid(pthread_self(), &shard_clock)) {
        shard_cpu_at_commit = read_ns(shard_clock);
    }
    pthread_mutex_unlock(&lock);
}

static long sync_by(long call, int file, const void *bytes, size_t length, off64_t offset) {
    enum thread thread = figures ? this_thread() : OTHER;
    if (thread != OTHER) begin_commit();
    int64_t end = read_ns(CLOCK_MONOTONIC) + sync_ns;
    long result = syscall(call, file, bytes, length, offset);
    struct timespec until = {end / 1000000000, end % 1000000000};
    while (sync_ns && clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, NULL) == EINTR) continue;
    if (thread != OTHER) end_commit(thread);
    return result;
}

int fsync(int file) { return sync_by(SYS_fsync, file, NULL, 0, 0); }

int fdatasync(int file) { return sync_by(SYS_fdatasync, file, NULL, 0, 0); }

ssize_t pwrite64(int file, const void *bytes, size_t length, off64_t offset) {
    if (fcntl(file, F_GETFL) & O_DSYNC) return sync_by(SYS_pwrite64, file, bytes, length, offset);
    return syscall(SYS_pwrite64, file, bytes, length, offset);
}
