#ifndef CCONSOLE_H
#define CCONSOLE_H

#include <stddef.h>

/// A file that the node serves as it is: a page, a script, a style, a picture.
struct ConsoleFile {
    const char *_Nonnull path;
    const char *_Nonnull type;
    const void *_Nonnull bytes;
    size_t count;
};

/// The file at a path; null where there is none.
const struct ConsoleFile *_Nullable console_file(const void *_Nonnull path, size_t pathCount);

#endif
