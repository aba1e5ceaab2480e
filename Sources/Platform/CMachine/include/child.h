#pragma once

// Starts a program with its output on the given descriptor, and no other of ours. It gets SIGTERM when the calling
// thread ends, however that happens. Returns its id, or -1 with errno.
int machine_spawn(const char *path, char *const arguments[], char *const environment[], int output);
