/* Preloaded into QEMU, this makes all timers of its guest run SLOWDOWN times slower.
 *
 * QEMU derives them from the monotonic clock, and waits for the next one in ppoll. The guest's
 * hardware clock comes from gettimeofday, and so keeps the real time of day.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <poll.h>
#include <signal.h>
#include <stdint.h>
#include <time.h>

#define SECOND_NS INT64_C(1000000000)
/* Keeps the slow clock ahead of the kernel's, or each timed wait of a thread would end at once. */
#define OFFSET_NS (1000000000 * SECOND_NS)

static int64_t to_ns(const struct timespec *time) {
    return time->tv_sec * SECOND_NS + time->tv_nsec;
}

static struct timespec from_ns(int64_t ns) {
    return (struct timespec){ns / SECOND_NS, ns % SECOND_NS};
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    static __typeof__(clock_gettime) *real;
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, now);
    if (clock == CLOCK_MONOTONIC) *now = from_ns(OFFSET_NS + to_ns(now) / SLOWDOWN);
    return result;
}

int ppoll(struct pollfd *files, nfds_t count, const struct timespec *timeout, const sigset_t *mask) {
    static __typeof__(ppoll) *real;
    if (!real) real = dlsym(RTLD_NEXT, "ppoll");
    if (!timeout) return real(files, count, NULL, mask);
    struct timespec longer = from_ns(to_ns(timeout) * SLOWDOWN);
    return real(files, count, &longer, mask);
}
