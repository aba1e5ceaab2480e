#ifndef CCONSOLE_H
#define CCONSOLE_H

#include <stdbool.h>
#include <stddef.h>

/// A file that the node serves as it is: a page, a script, a style, a picture.
struct ConsoleFile {
    const char *_Nonnull path;
    const char *_Nonnull type;
    size_t typeCount;
    const void *_Nonnull bytes;
    size_t byteCount;
};

/// The file at a path; null where there is none.
const struct ConsoleFile *_Nullable console_file(const void *_Nonnull path, size_t pathCount);

/// The page at `/`: the landing page for a local request, and the sign-in page for any other.
const struct ConsoleFile *_Nonnull console_home(bool isLocal);

#endif
