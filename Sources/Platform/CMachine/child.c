// A child process that ends with this one.

#define _GNU_SOURCE
#include "CMachine.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <unistd.h>

// The child shares the memory of this process until it has become the other program: fork() would copy the page
// tables of a store of gigabytes, and every later write to a page would cost a fault. So it may do nothing but call
// the kernel, and the calling thread waits for it.
static __attribute__((noinline)) pid_t spawn(const char *path, char *const arguments[], char *const environment[],
                                             int output, volatile int *failure) {
    pid_t parent = getpid();
    pid_t child = vfork();
    if (child != 0) return child;
    // Handlers of this process must not run in the child, whose table of them is its own.
    struct sigaction plain = {.sa_handler = SIG_DFL};
    for (int signal = 1; signal < _NSIG; signal++) sigaction(signal, &plain, NULL);
    // Counts from the end of the thread that called, not of the process.
    prctl(PR_SET_PDEATHSIG, SIGTERM);
    // A Ctrl-C in the terminal is for this process, which then ends the child.
    setpgid(0, 0);
    int nothing = open("/dev/null", O_RDONLY);
    dup2(nothing, STDIN_FILENO);
    dup2(output, STDOUT_FILENO);
    dup2(output, STDERR_FILENO);
    syscall(SYS_close_range, 3u, ~0u, 0u);
    sigset_t none;
    sigemptyset(&none);
    sigprocmask(SIG_SETMASK, &none, NULL);
    if (getppid() == parent) execve(path, arguments, environment);
    *failure = errno;
    _exit(127);
}

int machine_spawn(const char *path, char *const arguments[], char *const environment[], int output) {
    sigset_t all, before;
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    volatile int failure = 0;
    pid_t child = spawn(path, arguments, environment, output, &failure);
    if (child < 0) failure = errno;
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    if (failure) {
        errno = failure;
        return -1;
    }
    return child;
}
