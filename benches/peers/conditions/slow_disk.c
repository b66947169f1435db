// Runs a command whose syncs take longer, as on a cloud disk.
//
// usage: slow_disk MICROSECONDS overlapping|serial [--only-fsync] COMMAND...
//
// A seccomp filter stops each sync of the command and its descendants, and a child process lets it continue after the
// delay. Unlike a preloaded library, that also reaches programs that bypass the C library, such as those in Go. The
// command keeps this process's ID. If $SYNC_COUNT names a file of eight bytes, the syncs are counted in it.
//
// A sync is fsync, fdatasync, or a positioned write with O_DSYNC or RWF_DSYNC. A plain `write` is never stopped,
// because sockets use it too, and neither is io_uring. The filter cannot see a descriptor's flags, so it stops every
// positioned write, and the child lets those without O_DSYNC continue at once. `--only-fsync` saves that cost for a
// server that makes many such writes and none with O_DSYNC.
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/uio.h>

#include "helper.h"

// A thread has at most one sync waiting. Beyond this many, further ones wait in the kernel.
enum { WAITING_MAX = 4096 };

#define STOP_AT(call) \
    BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, call, 0, 1), BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF)

// Returns the descriptor on which the stopped calls arrive.
static int install_filter(int is_fsync_only) {
    struct sock_filter rules[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        STOP_AT(SYS_fsync),
        STOP_AT(SYS_fdatasync),
        // Either falls through, or jumps over the three rules for writes, which have two instructions each.
        BPF_STMT(BPF_JMP | BPF_JA, is_fsync_only ? 6 : 0),
        STOP_AT(SYS_pwrite64),
        STOP_AT(SYS_pwritev),
        STOP_AT(SYS_pwritev2),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {sizeof rules / sizeof *rules, rules};
    // A signal must not interrupt the wait, or the restarted call would be delayed twice.
    unsigned flags = SECCOMP_FILTER_FLAG_NEW_LISTENER | SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;
    if (prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)) err(1, "cannot prepare the seccomp filter");
    int listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &program);
    if (listener < 0) err(1, "cannot install the seccomp filter, which needs Linux 5.19 and cannot be nested");
    return listener;
}

static volatile uint64_t *open_count(void) {
    static uint64_t unread;
    const char *path = getenv("SYNC_COUNT");
    if (!path) return &unread;
    void *count = mmap(NULL, sizeof unread, PROT_READ | PROT_WRITE, MAP_SHARED, open(path, O_RDWR | O_CLOEXEC), 0);
    if (count == MAP_FAILED) err(1, "cannot map %s", path);
    return count;
}

static int is_sync(const struct seccomp_notif *call) {
    if (call->data.nr == SYS_fsync || call->data.nr == SYS_fdatasync) return 1;
    if (call->data.nr == SYS_pwritev2 && call->data.args[5] & (RWF_DSYNC | RWF_SYNC)) return 1;
    char path[64];
    unsigned flags = 0;
    snprintf(path, sizeof path, "/proc/%u/fdinfo/%d", call->pid, (int)call->data.args[0]);
    FILE *info = fopen(path, "r");
    // Either the thread was killed, or its descriptor is invalid and the write will fail.
    if (!info && (errno == ENOENT || errno == ESRCH)) return 0;
    if (!info) err(1, "cannot read %s", path);
    int is_read = fscanf(info, "pos: %*d flags: %o", &flags) == 1;
    fclose(info);
    return is_read && flags & O_DSYNC;
}

static void resume(int listener, uint64_t id) {
    struct seccomp_notif_resp response = {.id = id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};
    // ENOENT means that the thread was killed meanwhile.
    if (ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response) && errno != ENOENT) err(1, "cannot resume a call");
}

// Delays syncs until the command exits. Their deadlines never decrease, so a ring keeps them in order.
static void serve(int listener, int command, int64_t delay_ns, int is_serial, volatile uint64_t *count) {
    static struct { uint64_t id; int64_t due_ns; } waiting[WAITING_MAX];
    uint64_t first = 0, end = 0;
    int64_t last_due_ns = 0;
    for (;;) {
        while (first < end && waiting[first % WAITING_MAX].due_ns <= now_ns()) {
            resume(listener, waiting[first++ % WAITING_MAX].id);
        }
        int64_t due_ns = first < end ? waiting[first % WAITING_MAX].due_ns : NEVER;
        if (!wait_for_input(end - first < WAITING_MAX ? listener : -1, command, due_ns)) continue;
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call)) {
            if (errno == ENOENT || errno == EINTR) continue;
            err(1, "cannot receive a call");
        }
        int64_t start_ns = now_ns();
        if (!is_sync(&call)) {
            resume(listener, call.id);
            continue;
        }
        ++*count;
        if (is_serial && last_due_ns > start_ns) start_ns = last_due_ns;
        last_due_ns = start_ns + delay_ns;
        waiting[end % WAITING_MAX].id = call.id;
        waiting[end++ % WAITING_MAX].due_ns = last_due_ns;
    }
}

int main(int count, char **arguments) {
    int is_fsync_only = count > 3 && !strcmp(arguments[3], "--only-fsync");
    if (count < 4 + is_fsync_only || (strcmp(arguments[2], "overlapping") && strcmp(arguments[2], "serial"))) {
        errx(2, "usage: slow_disk MICROSECONDS overlapping|serial [--only-fsync] COMMAND...");
    }
    int64_t delay_ns = parse_us(arguments[1]);
    volatile uint64_t *syncs = open_count();
    int listener = install_filter(is_fsync_only);
    // The child inherits the filter, so it must make none of the stopped calls.
    int command = fork_helper(arguments + 3 + is_fsync_only);
    serve(listener, command, delay_ns, !strcmp(arguments[2], "serial"), syncs);
}
