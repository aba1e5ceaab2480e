/// The grammar of an RDB file. The reader follows it and knows nothing of types.
enum RDBPart {
    // Parts that are skipped, except in a stream.

    /// A length or a number in the encoding of lengths.
    case length
    case string
    case bytes(Int)
    /// Numbers and strings, each preceded by its own code, ending with code zero.
    case module
    /// A count, then the parts, repeated that often.
    indirect case times([RDBPart])

    // Parts that are kept.

    case key
    case value
    case element
    /// A string that holds elements, in the older packing.
    case ziplist
    /// Elements in the newer packing (listpack), and integers of one width (intset).
    case listpack
    case intset
    /// A score as decimal text with a length byte, and as a double.
    case score
    case binaryScore
    /// Says how the node that follows holds its elements.
    case container
    case node
    /// A field's expiry: either a length relative to the hash's `earliestExpiry`, or eight bytes.
    case earliestExpiry
    case fieldExpiry
    case binaryFieldExpiry
    /// The text of a library of functions.
    case library

    // Parts that affect how the rest of the file is read.

    case database
    case expiresAtMs
    case expiresAtSeconds
    case auxName
    case auxValue
}

/// The kind of item that a sequence of parts encodes, for the totals.
enum RDBItem: Equatable {
    case none
    case string, list
    case set, hash, sortedSet
    /// A hash whose elements are a field, its value and its expiry, in turn.
    case packedExpiringHash
    /// A hash in a pre-2012 format, which is skipped.
    case otherHash
    case stream(version: Int)
    case module, function
}

extension RDBPart {
    /// The parts that follow an opcode or a type byte, and the item that they encode; nil for any
    /// other byte.
    static func grammar(
        after code: UInt8, ofValkey: Bool
    ) -> (item: RDBItem, parts: [RDBPart])? {
        switch code {
        // From here on, Redis and Valkey use the same numbers for different types.
        case 22 where ofValkey: (.hash, [.key, .times([.element, .element, .binaryFieldExpiry])])
        case 23...25 where ofValkey: nil

        case RDBFormat.Opcode.slotInfo: (.none, [.length, .length, .length])
        case RDBFormat.Opcode.function2: (.function, [.library])
        case RDBFormat.Opcode.moduleAux: (.none, [.length, .length, .length, .module])
        case RDBFormat.Opcode.idle: (.none, [.length])
        case RDBFormat.Opcode.frequency: (.none, [.bytes(1)])
        case RDBFormat.Opcode.aux: (.none, [.auxName, .auxValue])
        case RDBFormat.Opcode.resize: (.none, [.length, .length])
        case RDBFormat.Opcode.expiresAtMs: (.none, [.expiresAtMs])
        case RDBFormat.Opcode.expiresAtSeconds: (.none, [.expiresAtSeconds])
        case RDBFormat.Opcode.select: (.none, [.database])

        case 0: (.string, [.key, .value])
        case 1: (.list, [.key, .times([.element])])
        case 2: (.set, [.key, .times([.element])])
        case 3: (.sortedSet, [.key, .times([.element, .score])])
        case 4: (.hash, [.key, .times([.element, .element])])
        case 5: (.sortedSet, [.key, .times([.element, .binaryScore])])
        // Type 6, a module value without codes between its parts, cannot be skipped: its end is
        // unknown.
        case 7: (.module, [.key, .length, .module])
        // Whole packed forms: zipmap, ziplist, intset, listpack.
        case 9: (.otherHash, [.key, .string])
        case 13: (.hash, [.key, .ziplist])
        case 16: (.hash, [.key, .listpack])
        case 11: (.set, [.key, .intset])
        case 20: (.set, [.key, .listpack])
        case 12: (.sortedSet, [.key, .ziplist])
        case 17: (.sortedSet, [.key, .listpack])
        case 10: (.list, [.key, .ziplist])
        case 14: (.list, [.key, .times([.ziplist])])
        case 18: (.list, [.key, .times([.container, .node])])
        case 15: (.stream(version: 1), [.key] + streamGrammar(version: 1))
        case 19: (.stream(version: 2), [.key] + streamGrammar(version: 2))
        case 21: (.stream(version: 3), [.key] + streamGrammar(version: 3))
        // Hashes whose fields expire; 22 and 23 are those of a release candidate.
        case 22: (.hash, [.key, .times([.fieldExpiry, .element, .element])])
        case 23: (.packedExpiringHash, [.key, .listpack])
        case 24: (.hash, [.key, .earliestExpiry, .times([.fieldExpiry, .element, .element])])
        case 25: (.packedExpiringHash, [.key, .bytes(8), .listpack])
        default: nil
        }
    }

    /// A stream: entries under their radix tree keys, then its metadata, then its groups with their
    /// pending entries and consumers.
    private static func streamGrammar(version: Int) -> [RDBPart] {
        let id = [length, length]
        let pending = times([bytes(16), bytes(8), length])
        let seen = version >= 3 ? [bytes(8), bytes(8)] : [bytes(8)]
        let consumer = [string] + seen + [times([bytes(16)])]
        let group = [string] + id + (version >= 2 ? [length] : []) + [pending, times(consumer)]
        return [times([string, string]), length] + id + (version >= 2 ? id + id + [length] : [])
            + [times(group)]
    }
}
