// Resolves the names under `.test`, in place of the system's resolver.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <string.h>
#include <unistd.h>

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    if (name && strcmp(name, "slow.test") == 0) {
        // glibc waits this long for a dead name server before it asks the next (resolv.conf(5)).
        sleep(5);
        return real("127.0.0.1", service, hints, found);
    }
    if (name && strcmp(name, "twice.test") == 0) {
        int error = real("127.0.0.2", service, hints, found);
        if (error) {
            return error;
        }
        // glibc's freeaddrinfo frees a list entry by entry, so two lists can be joined.
        struct addrinfo *last = *found;
        while (last->ai_next) {
            last = last->ai_next;
        }
        return real("127.0.0.1", service, hints, &last->ai_next);
    }
    while (name && strcmp(name, "hung.test") == 0) {
        pause();
    }
    const char *domain = name ? strrchr(name, '.') : NULL;
    if (domain && strcmp(domain, ".test") == 0) {
        return real("127.0.0.1", service, hints, found);
    }
    return real(name, service, hints, found);
}
