/* A library that tests preload into a node (`LD_PRELOAD`) to offset the node's wall clock. The environment
 * variable `FAKE_CLOCK` names a file that holds the offset in milliseconds, as a signed 64-bit integer in
 * native byte order. The monotonic clock is not affected, just as when an operator sets the system time.
 *
 * libfaketime offers the same feature, but deadlocks with jemalloc, the node's allocator. On the first
 * request for the time, libfaketime looks up symbols, which allocates memory. That first request comes from
 * jemalloc while it is initializing, so the allocation waits forever for the initialization to finish. This
 * library therefore never allocates.
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

/* The offset file, mapped into memory so that the node sees every change immediately. */
static volatile const int64_t *mapped_offset_ms;

/* The current offset, or 0 if the file cannot be mapped. */
static int64_t offset_ms(void) {
    const volatile int64_t *ms = mapped_offset_ms;
    if (!ms) {
        const char *path = getenv("FAKE_CLOCK");
        int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
        void *page = file < 0 ? MAP_FAILED : mmap(NULL, sizeof(int64_t), PROT_READ, MAP_SHARED, file, 0);
        if (file >= 0) close(file);
        if (page == MAP_FAILED) return 0;
        mapped_offset_ms = ms = page;
    }
    return *ms;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int result = syscall(SYS_clock_gettime, clock, now);
    if (result == 0 && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE)) {
        int64_t nanoseconds = now->tv_nsec + offset_ms() % 1000 * 1000000;
        now->tv_sec += offset_ms() / 1000 + (nanoseconds >= 1000000000) - (nanoseconds < 0);
        now->tv_nsec = (nanoseconds + 1000000000) % 1000000000;
    }
    return result;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
    struct timespec spec;
    (void)zone;
    int result = clock_gettime(CLOCK_REALTIME, &spec);
    if (result == 0 && now) *now = (struct timeval){.tv_sec = spec.tv_sec, .tv_usec = spec.tv_nsec / 1000};
    return result;
}

time_t time(time_t *now) {
    struct timespec spec;
    clock_gettime(CLOCK_REALTIME, &spec);
    if (now) *now = spec.tv_sec;
    return spec.tv_sec;
}
