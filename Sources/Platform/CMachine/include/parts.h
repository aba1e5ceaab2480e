#pragma once

// Calls that glibc declares only under _GNU_SOURCE, which Swift's importer does not define, or
// that take types made of macros. All return 0 or an errno value unless said otherwise.

// The text of an errno value, never translated; NULL if there is none.
const char *machine_error_text(int code);

// Names the calling thread; 15 characters at most.
int machine_thread_set_name(const char *name);
// Writes the calling thread's name, at most 16 bytes with the terminator.
int machine_thread_name(char *name);

// Processors numbered from here on are not counted; Linux supports no more.
enum { MACHINE_CPUS_MAX = 8192 };

// Binds the calling thread to one processor.
int machine_pin(int cpu);
// How many processors the calling thread may run on; 0 if the kernel doesn't say.
int machine_allowed_cpus(void);
// The processor on which the calling thread runs; -1 if the kernel doesn't say.
int machine_current_cpu(void);

// Takes the read-only pages of the executable and its libraries that were only needed to start out
// of the process again. They are in the page cache, so whatever is needed once more comes back
// without a read from disk. Writable and relocated pages stay.
void machine_forget_startup_pages(void);

// Whole free pages of the heap go back to the kernel: malloc_trim(3), whose header Swift does not
// import.
void machine_trim_heap(void);

// Bytes that malloc(3) has handed out and not got back. It visits every free block.
long machine_heap_in_use(void);

// The process's resident memory that no file backs; negative where the kernel doesn't say.
long machine_resident_bytes(void);

// A counter that goes up one to five times a nanosecond, and costs less to read than any clock.
unsigned long machine_ticks(void);

// Memory of 256 KiB and more comes from the kernel and goes back to it as soon as it is freed. By
// default malloc(3) keeps ever longer blocks for later, so that what clients had would stay ours.
void machine_return_long_blocks(void);

// Whether a file has a name left: 1 or 0; negative where the kernel doesn't say. Asks for nothing
// else: to be asked for its times a file has to keep them exactly, and each write after that
// changes its inode.
int machine_has_name(int fd);

// How the calling thread takes its turns on a processor that others want, too.
enum {
    // A little work, at once: it runs as soon as it wakes.
    MACHINE_PROMPTLY = 1,
    // Much work, when nobody else wants to.
    MACHINE_IN_BACKGROUND = 2,
    // A fair share, in short slices: it runs soon after it wakes, and a yield costs it little.
    MACHINE_IN_SHORT_SLICES = 3,
};
// The kernel may refuse, which changes nothing but times.
int machine_set_scheduling(int how);

// From here to `machine_pace_end` the calling thread rests after every few milliseconds of work, so that
// it uses at most `share` thousandths of a processor. Where the kernel refuses, nothing has begun and
// the thread works on as it did. Signals have to be blocked on the thread, as on all of ours.
int machine_pace_begin(int share);
void machine_pace_end(void);

// The user whose process has the other end of a TCP connection within this machine; -errno if the
// kernel does not say, as for a peer on another machine. -ENOTCONN: no process has that end any more.
long machine_peer_user(int socket);
