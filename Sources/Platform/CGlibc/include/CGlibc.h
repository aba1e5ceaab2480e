#ifndef CGLIBC_H
#define CGLIBC_H

// Nothing to import: see glibc.c.

#endif
