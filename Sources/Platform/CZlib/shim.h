// Replies are compressed in pieces, with one context a shard: zlib.h has all of it.
#pragma once
#include <zlib.h>
