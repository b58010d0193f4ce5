// Keeps the processes of Postgres in the session of the tests.
//
// Each of them calls setsid(), and Linux gives each session an equal share of the processors (sched(7),
// "The autogroup feature"). Beside fifty busy connections, all tests and their other servers together
// would get as much as one connection, and lose their leases. Postgres only needs a process group.

#include <unistd.h>

pid_t setsid(void) {
    return setpgid(0, 0) == 0 ? getpid() : -1;
}
