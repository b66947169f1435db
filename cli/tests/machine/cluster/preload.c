/* Preloaded into a member, to give it a slow disk or a wrong clock. See hosts.rs. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/* While this file exists, everything that makes data durable takes SYNC_DELAY_MS longer. */
static const char *slow_disk_flag;
static long clock_shift_seconds;

static int is_disk_slow(void) { return slow_disk_flag != NULL && access(slow_disk_flag, F_OK) == 0; }

static long after_sync(long result) {
    int saved = errno;
    struct timespec delay = {SYNC_DELAY_MS / 1000, SYNC_DELAY_MS % 1000 * 1000000L};
    if (is_disk_slow()) {
        while (nanosleep(&delay, &delay) != 0) {
        }
    }
    errno = saved;
    return result;
}

int fsync(int file) { return after_sync(syscall(SYS_fsync, file)); }

int fdatasync(int file) { return after_sync(syscall(SYS_fdatasync, file)); }

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t position) {
    int is_durable = (fcntl(file, F_GETFL) & O_DSYNC) != 0;
    long written = syscall(SYS_pwrite64, file, bytes, count, position);
    return is_durable ? after_sync(written) : written;
}

/* Has the calling convention of the vDSO, which returns a negated error number. */
static int read_shifted_clock(clockid_t clock, struct timespec *time) {
    if (syscall(SYS_clock_gettime, clock, time) != 0) return -errno;
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE) time->tv_sec += clock_shift_seconds;
    return 0;
}

/* The broker calls the vDSO without going through libc, so its function is overwritten with a jump. The page is not
 * writable, but a write through /proc gives this process a private copy. */
static int divert_clock(void) {
#ifdef __x86_64__
    void *vdso = dlopen("linux-vdso.so.1", RTLD_NOW | RTLD_NOLOAD);
    void *entry = vdso ? dlsym(vdso, "__vdso_clock_gettime") : NULL;
    uint8_t jump[14] = {0xff, 0x25}; /* jmp *0(%rip), followed by the address */
    uintptr_t target = (uintptr_t)read_shifted_clock;
    memcpy(jump + 6, &target, sizeof target);
    int memory = open("/proc/self/mem", O_WRONLY);
    long written = entry ? syscall(SYS_pwrite64, memory, jump, sizeof jump, entry) : -1;
    close(memory);
    return written == sizeof jump;
#else
    return 0;
#endif
}

__attribute__((constructor)) static void read_environment(void) {
    static const char failure[] = "cannot shift the clock: this needs x86-64 and a writable /proc/self/mem\n";
    const char *shift = getenv("CLOCK_SHIFT_SECONDS");
    slow_disk_flag = getenv("SLOW_DISK_FLAG");
    clock_shift_seconds = shift ? atol(shift) : 0;
    if (clock_shift_seconds != 0 && !divert_clock()) {
        (void)!write(STDERR_FILENO, failure, sizeof failure - 1);
        _exit(1);
    }
}
