// A clock that a test moves. The linker sends every reading of a clock here (see Package.swift), so
// the node's code needs no hook for it. Only the thread that has begun the test clock sees it.
#pragma once
#include <stdint.h>

// Each test begins at this time, in March 2030.
static const uint64_t test_clock_first_date_s = 1900000000;

// Gives the calling thread a test clock. One thread has it at a time, because a process has only one
// list of problems and one set of pool counters. So this waits for other tests. Calls may be nested.
void test_clock_begin(void);
void test_clock_end(void);

// The monotonic time. Unlike the node's readings, this one does not move the clock.
uint64_t test_clock_now_ns(void);

// Lets time pass in which the thread does not run.
void test_clock_advance(uint64_t ns);

// Each reading moves the clock by this much, and counts as processor time. Otherwise a loop that works
// until a time would never end.
void test_clock_set_reading_ns(uint64_t ns);

// Each reading also moves the clock by this much, as if another process had the processor meanwhile.
void test_clock_set_stolen_ns(uint64_t ns);
