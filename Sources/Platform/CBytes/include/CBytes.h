// What Wire, Keyspace and Journal need and Swift cannot express: processor instructions, and constant tables.
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

/// Has the processor fetch the cache line at this address into its second cache, without waiting for
/// it (docs/internals/decisions/0011 says why not into the first). Any address will do: one that can't be read
/// is passed over.
static inline void nt_prefetch(const void *address) { __builtin_prefetch(address, 0, 2); }

// Sixteen bytes at once. Swift 6.3 compiles a comparison of vectors to a loop over their lanes.
typedef uint8_t nt_lanes __attribute__((ext_vector_type(16)));
typedef int8_t nt_signed_lanes __attribute__((ext_vector_type(16)));
#define NT_INLINE static inline __attribute__((always_inline))

/// Sets all bits of the lanes that equal `byte`, and clears the other lanes.
NT_INLINE nt_lanes nt_lanes_equal(nt_lanes lanes, uint8_t byte) { return (nt_lanes)(lanes == byte); }

/// Likewise for the lanes that are less than `bound` as signed numbers, as all from 0x80 on are.
NT_INLINE nt_lanes nt_lanes_less(nt_lanes lanes, int8_t bound) {
    return (nt_lanes)((nt_signed_lanes)lanes < bound);
}

/// The top bit of each lane. That of the first lane is the lowest.
NT_INLINE uint16_t nt_top_bits(nt_lanes lanes) {
    typedef bool bits __attribute__((ext_vector_type(16)));
    return __builtin_bit_cast(uint16_t, __builtin_convertvector((nt_signed_lanes)lanes < 0, bits));
}

// Keys and names are short, and a call of libc costs more than their bytes. So the next two functions take
// the first and the last bytes of a text, which may overlap. They touch no byte outside of it.

/// Whether `count` bytes are equal. The time depends on the bytes, so this is not for secrets.
NT_INLINE bool nt_same(const void *one, const void *other, size_t count) {
    const char *left = one, *right = other;
#define NT_SAME(at, size) (__builtin_memcmp(left + (at), right + (at), size) == 0)
    if (count >= 16) {
        for (size_t at = 0; at < count - 16; at += 16)
            if (!NT_SAME(at, 16)) return false;
        return NT_SAME(count - 16, 16);
    }
    if (count >= 8) return NT_SAME(0, 8) && NT_SAME(count - 8, 8);
    if (count >= 4) return NT_SAME(0, 4) && NT_SAME(count - 4, 4);
    return count == 0 || (NT_SAME(0, 1) && NT_SAME(count / 2, 1) && NT_SAME(count - 1, 1));
#undef NT_SAME
}

/// As memmove.
NT_INLINE void nt_move(void *target, const void *source, size_t count) {
#define NT_MOVE(type)                                                            \
    do {                                                                         \
        type first, last;                                                        \
        memcpy(&first, source, sizeof first);                                    \
        memcpy(&last, (const char *)source + count - sizeof last, sizeof last);  \
        memcpy(target, &first, sizeof first);                                    \
        memcpy((char *)target + count - sizeof last, &last, sizeof last);        \
    } while (0)
    if (count >= 8 && count <= 16) NT_MOVE(uint64_t);
    else if (count >= 4 && count < 8) NT_MOVE(uint32_t);
    else memmove(target, source, count);
#undef NT_MOVE
}

/// What each value of a byte adds to a CRC-16/XMODEM; and with another byte behind it.
extern const uint16_t nt_crc16_steps[256];
extern const uint16_t nt_crc16_double_steps[256];

/// CRC-16/XMODEM: polynomial 0x1021, start 0, nothing reflected; 0x31C3 for "123456789".
static inline uint16_t nt_crc16(const uint8_t *bytes, size_t count) {
    uint32_t crc = 0;
    size_t offset = 0;
    for (; offset + 1 < count; offset += 2)
        crc = nt_crc16_double_steps[(crc >> 8) ^ bytes[offset]] ^
              nt_crc16_steps[(crc & 0xFF) ^ bytes[offset + 1]];
    if (offset < count) crc = (crc << 8 & 0xFFFF) ^ nt_crc16_steps[(crc >> 8) ^ bytes[offset]];
    return (uint16_t)crc;
}

/// CRC-32C (Castagnoli) of `count` bytes, going on from `crc`; 0 is where a checksum begins.
/// Computed by the processor's own instruction where it has one.
uint32_t nt_crc32c(uint32_t crc, const void *bytes, size_t count);

/// The same by table, on any processor: what the other is tested against.
uint32_t nt_crc32c_portable(uint32_t crc, const void *bytes, size_t count);

NT_INLINE bool nt_word_has_brace(const uint8_t *bytes) {
    uint64_t word;
    memcpy(&word, bytes, 8);
    word ^= 0x7B7B7B7B7B7B7B7B;
    return (word - 0x0101010101010101) & ~word & 0x8080808080808080;
}

/// Whether one of the bytes is a `{`: eight at a time, for a call of memchr takes longer than most keys.
static inline bool nt_has_brace(const uint8_t *bytes, size_t count) {
    if (count < 8) {
        for (size_t offset = 0; offset < count; offset++)
            if (bytes[offset] == '{') return true;
        return false;
    }
    // The last word may overlap the one before.
    for (size_t offset = 0; offset + 8 < count; offset += 8)
        if (nt_word_has_brace(bytes + offset)) return true;
    return nt_word_has_brace(bytes + count - 8);
}

/// Brings the memory of whole pages to other addresses, without copying it. The old ones stay mapped and
/// read as zero. False: the kernel refuses, and nothing has changed.
bool nt_move_pages(void *start, void *target, size_t bytes);

// Counters that the keyspaces of all shards share.
static inline long keyspace_counter_load(const long *counter) {
    return __atomic_load_n(counter, __ATOMIC_RELAXED);
}

static inline void keyspace_counter_add(long *counter, long more) {
    __atomic_fetch_add(counter, more, __ATOMIC_RELAXED);
}
