// Preloaded into a broker. The files in the directory $FAULTS turn its faults on:
//   slow   every durable write takes 400 ms
//   hung   durable writes wait until the file is removed
//   clock  the system clock is 30 s ahead, if the file exists at startup; only on x86-64
//   sector a hard link to a file, of which no bytes can be read that contain BAD-SECTOR
//   user-N looking up the user with ID N waits until the file is removed
// Besides, every durable write takes $SYNC_MS, if that is set.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <pwd.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int is_on(const char *fault) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%s", getenv("FAULTS"), fault);
    return access(path, F_OK) == 0;
}

static void delay(void) {
    if (getenv("SYNC_MS")) usleep(1000 * atoi(getenv("SYNC_MS")));
    if (is_on("slow")) usleep(400000);
    while (is_on("hung")) usleep(20000);
}

int fdatasync(int file) {
    delay();
    return syscall(SYS_fdatasync, file);
}

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
    if (fcntl(file, F_GETFL) & O_DSYNC) delay();
    return syscall(SYS_pwrite64, file, bytes, count, offset);
}

ssize_t pread64(int file, void *bytes, size_t count, off64_t offset) {
    ssize_t read = syscall(SYS_pread64, file, bytes, count, offset);
    if (read <= 0 || !memmem(bytes, read, "BAD-SECTOR", 10)) return read;
    char path[4096];
    snprintf(path, sizeof path, "%s/sector", getenv("FAULTS"));
    struct stat bad, own;
    if (stat(path, &bad) || fstat(file, &own) || bad.st_ino != own.st_ino) return read;
    errno = EIO;
    return -1;
}

int getpwuid_r(uid_t user, struct passwd *entry, char *buffer, size_t size, struct passwd **result) {
    char fault[32];
    snprintf(fault, sizeof fault, "user-%u", user);
    while (is_on(fault)) usleep(20000);
    __typeof__(getpwuid_r) *original = dlsym(RTLD_NEXT, "getpwuid_r");
    return original(user, entry, buffer, size, result);
}

static int clock_ahead(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_REALTIME) time->tv_sec += 30;
    return result;
}

// The broker calls the vDSO and not libc for the time, so this overwrites the process's own copy of that function.
__attribute__((constructor)) static void shift_clock(void) {
    if (!is_on("clock")) return;
    // mov rax, clock_ahead; jmp rax
    unsigned char jump[12] = {0x48, 0xb8, [10] = 0xff, 0xe0};
    void *target = clock_ahead;
    memcpy(jump + 2, &target, sizeof target);
    void *original = dlsym(dlopen("linux-vdso.so.1", RTLD_LAZY), "__vdso_clock_gettime");
    int memory = open("/proc/self/mem", O_WRONLY);
    if (syscall(SYS_pwrite64, memory, jump, sizeof jump, original) != sizeof jump) abort();
    close(memory);
}
