/* Slow motion for LD_PRELOAD: gives a node 1/k of a core, and slows the monotonic clock by k.
 *
 * Each node then seems to have a core of its own, and its timers keep their proportion to its
 * work. An fsync takes at least 1 ms on the slow clock. Clients get the same clock, but no limit.
 *
 * SLOW_MOTION names a file with `control`, in which the benchmark sets k. SLOW_MOTION_NODE marks
 * the processes to limit. Event loops must be uvloop, which waits in epoll_pwait.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

/* Declare `next`, the C library's function of this name. */
#define NEXT(name)                 \
    static __typeof__(name) *next; \
    if (!next) next = dlsym(RTLD_NEXT, #name)

enum {
    SECOND_NS = 1000000000,
    FSYNC_NS = 1000000,
    CREDIT_NS = 200000,        /* unused CPU time that a node may save up */
    DEBT_AT_POLL_NS = 100000,  /* CPU time that a node may use in advance */
    DEBT_AT_SEND_NS = 500000,
};

static volatile struct { int64_t k, since_ns; } *control; /* k is 0 until the slow motion begins */
static int is_node;
static __thread int is_nodes_loop;
static int64_t charged_ns; /* the node's CPU time that `may_run_at_ns` includes */
static int64_t may_run_at_ns;

__attribute__((constructor)) static void map_control(void) {
    int fd = open(getenv("SLOW_MOTION"), O_RDONLY);
    control = mmap(NULL, sizeof *control, PROT_READ, MAP_SHARED, fd, 0);
    close(fd);
    is_node = is_nodes_loop = getenv("SLOW_MOTION_NODE") != NULL;
}

static int64_t k(void) { return control && control->k ? control->k : 1; }
static int64_t to_ns(const struct timespec *t) { return t->tv_sec * SECOND_NS + t->tv_nsec; }
static struct timespec from_ns(int64_t n) { return (struct timespec){n / SECOND_NS, n % SECOND_NS}; }

static int read_true_clock(clockid_t clock, struct timespec *time) {
    NEXT(clock_gettime);
    return next(clock, time);
}

static int64_t true_ns(clockid_t clock) {
    struct timespec time;
    read_true_clock(clock, &time);
    return to_ns(&time);
}

static void sleep_until(int64_t true_time_ns) {
    struct timespec time = from_ns(true_time_ns);
    clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &time, NULL);
}

/* Charge the CPU time of all threads, and sleep if the node is more than `debt_ns` ahead. */
static void limit_cpu(int64_t debt_ns) {
    int64_t used_ns = true_ns(CLOCK_PROCESS_CPUTIME_ID);
    may_run_at_ns += (used_ns - charged_ns) * k();
    charged_ns = used_ns;
    if (k() == 1) may_run_at_ns = 0;
    if (may_run_at_ns - true_ns(CLOCK_MONOTONIC) > debt_ns * k()) sleep_until(may_run_at_ns);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int is_monotonic = clock == CLOCK_MONOTONIC || clock == CLOCK_MONOTONIC_COARSE;
    if (k() == 1 || !is_monotonic) return read_true_clock(clock, time);
    *time = from_ns(control->since_ns + (true_ns(CLOCK_MONOTONIC) - control->since_ns) / k());
    return 0;
}

/* Python waits for the GIL with a deadline on the slow clock. */
int pthread_cond_timedwait(pthread_cond_t *cond, pthread_mutex_t *mutex, const struct timespec *end) {
    static __typeof__(pthread_cond_timedwait) *next;
    /* On x86-64 before glibc 2.36, dlsym would return an obsolete version. */
    if (!next) next = dlvsym(RTLD_NEXT, "pthread_cond_timedwait", "GLIBC_2.3.2");
    if (!next) next = dlsym(RTLD_NEXT, "pthread_cond_timedwait");
    int is_wall_clock = end->tv_sec > 1000000000;
    if (k() == 1 || is_wall_clock) return next(cond, mutex, end);
    struct timespec true_end = from_ns(control->since_ns + (to_ns(end) - control->since_ns) * k());
    return next(cond, mutex, &true_end);
}

int epoll_pwait(int fd, struct epoll_event *events, int count_max, int ms, const sigset_t *mask) {
    NEXT(epoll_pwait);
    if (is_nodes_loop) limit_cpu(DEBT_AT_POLL_NS);
    int count = next(fd, events, count_max, ms > 0 ? ms * k() : ms, mask);
    int64_t earliest_ns = true_ns(CLOCK_MONOTONIC) - CREDIT_NS * k();
    if (is_nodes_loop && may_run_at_ns < earliest_ns) may_run_at_ns = earliest_ns;
    return count;
}

/* A message must not leave long before the node could have computed it. */
ssize_t write(int fd, const void *data, size_t size) {
    NEXT(write);
    static int64_t checked_at_ns;
    struct stat status;
    int is_due = is_nodes_loop && true_ns(CLOCK_MONOTONIC) - checked_at_ns > DEBT_AT_SEND_NS;
    if (is_due && fstat(fd, &status) == 0 && S_ISSOCK(status.st_mode)) {
        limit_cpu(DEBT_AT_SEND_NS);
        checked_at_ns = true_ns(CLOCK_MONOTONIC);
    }
    return next(fd, data, size);
}

int fdatasync(int fd) {
    NEXT(fdatasync);
    int64_t begun_ns = true_ns(CLOCK_MONOTONIC);
    int result = next(fd);
    if (is_node && k() > 1) sleep_until(begun_ns + FSYNC_NS * k());
    return result;
}
