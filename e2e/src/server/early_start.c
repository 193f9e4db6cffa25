/* A library for LD_PRELOAD that makes Redis report two hours more of uptime.
 *
 * Redis records its start with time(), and reads its clock with gettimeofday(). So time() is behind
 * until the first client connects, and no other clock changes. */
#define _GNU_SOURCE
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static volatile time_t seconds_behind = 2 * 3600;

time_t time(time_t *into) {
    struct timeval now;
    gettimeofday(&now, NULL);
    if (into) *into = now.tv_sec - seconds_behind;
    return now.tv_sec - seconds_behind;
}

int accept4(int listener, void *address, void *length, int flags) {
    seconds_behind = 0;
    return syscall(SYS_accept4, listener, address, length, flags);
}

int accept(int listener, void *address, void *length) {
    return accept4(listener, address, length, 0);
}
