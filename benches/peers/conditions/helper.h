// The parts that both delaying programs share: a helper process beside a command, and its precise waits.
#include <err.h>
#include <errno.h>
#include <poll.h>
#include <signal.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#define NEVER INT64_MAX

// Parses a delay in microseconds, and returns it in nanoseconds.
static int64_t parse_us(const char *text) {
    char *end;
    long long us = strtoll(text, &end, 10);
    if (end == text || *end || us < 0 || us > 1000000) errx(2, "a delay is 0 to 1000000 microseconds, not '%s'", text);
    return 1000 * us;
}

static int64_t now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * INT64_C(1000000000) + now.tv_nsec;
}

// Replaces this process with the command. Returns only in a child, with a pidfd of the command.
static int fork_helper(char **command) {
    int parent = syscall(SYS_pidfd_open, getpid(), 0);
    pid_t child = parent < 0 ? -1 : fork();
    if (child < 0) err(1, "cannot start the helper process");
    if (child) {
        execvp(command[0], command);
        err(127, "cannot run %s", command[0]);
    }
    // The command still needs its disk and its network while it shuts down after a signal to the whole group.
    signal(SIGINT, SIG_IGN);
    signal(SIGTERM, SIG_IGN);
    signal(SIGHUP, SIG_IGN);
    prctl(PR_SET_TIMERSLACK, 1);
    // Busy servers would otherwise lengthen the delays. Only root may raise the priority.
    setpriority(PRIO_PROCESS, 0, -20);
    return parent;
}

// Returns whether `input` became readable before `due_ns`. Exits once the command has.
static int wait_for_input(int input, int command, int64_t due_ns) {
    struct pollfd files[] = {{input, POLLIN, 0}, {command, POLLIN, 0}};
    int64_t left_ns = due_ns - now_ns();
    if (left_ns < 0) left_ns = 0;
    struct timespec left = {left_ns / 1000000000, left_ns % 1000000000};
    if (ppoll(files, 2, due_ns == NEVER ? NULL : &left, NULL) < 0 && errno != EINTR) err(1, "cannot wait");
    if (files[1].revents) exit(0);
    return files[0].revents & POLLIN;
}
