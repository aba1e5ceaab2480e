import Safety

/// Adds elements to a stored HyperLogLog without decoding the registers that stay as they are.
extension HyperLogLog {
    /// Replaces one range of the stored bytes.
    public struct Splice: Sendable {
        public private(set) var removed: Range<Int>
        public private(set) var inserted: [UInt8]

        /// Sets the bit in the head that marks the estimate as stale. The range may grow for that.
        fileprivate mutating func markEstimateStale(in bytes: RawSpan) {
            guard cachedEstimate(in: bytes) != nil else { return }
            let markAt = headBytes - 1
            if removed.lowerBound > markAt {
                inserted = Array(bytes.extracting(markAt..<removed.lowerBound)) + inserted
                removed = markAt..<removed.upperBound
            }
            inserted[markAt - removed.lowerBound] |= 0x80
        }
    }

    /// The change that raises registers of a stored HyperLogLog; nil if none of them is lower.
    public static func splice(
        raising registers: consuming [Register], in bytes: RawSpan
    ) throws(DecodingError) -> Splice? {
        guard hasValidHead(bytes) else { throw .otherValue }
        var splice =
            isDense(bytes)
            ? denseSplice(raising: registers, in: bytes)
            : try sparseSplice(raising: registers, in: bytes)
        splice?.markEstimateStale(in: bytes)
        return splice
    }

    /// The bytes of a new HyperLogLog that has only these registers.
    public static func encode(raising registers: consuming [Register]) -> [UInt8] {
        var bytes = emptyBytes
        if let splice = try? splice(raising: registers, in: bytes.bytes) {
            bytes.replaceSubrange(splice.removed, with: splice.inserted)
        }
        return bytes
    }

    private static func denseSplice(raising registers: [Register], in bytes: RawSpan) -> Splice? {
        var start = bytes.count
        var end = 0
        for register in registers {
            let field = DenseField(ofRegister: register.index)
            guard register.value > field.value(in: bytes) else { continue }
            start = min(start, field.offset)
            end = max(end, field.offset + 2)
        }
        guard start < end else { return nil }
        var inserted = Array(bytes.extracting(start..<end))
        for register in registers {
            var field = DenseField(ofRegister: register.index)
            guard field.offset >= start, field.offset + 2 <= end else { continue }
            field.offset -= start
            field.raise(to: register.value, in: &inserted)
        }
        return Splice(removed: start..<end, inserted: inserted)
    }

    /// Where the six bits of a register lie in the dense form: within two bytes from `offset` on.
    private struct DenseField {
        var offset: Int
        private let shift: Int

        init(ofRegister index: Int) {
            let bit = 8 * headBytes + 6 * index
            // The second byte holds the register's highest bit, so both bytes exist.
            offset = (bit + 5) / 8 - 1
            shift = bit - 8 * offset
        }

        func value(in bytes: RawSpan) -> UInt8 {
            UInt8(bytes.integer(at: offset, as: UInt16.self) >> shift & 63)
        }

        func raise(to new: UInt8, in bytes: inout [UInt8]) {
            let old = value(in: bytes.bytes)
            let flipped = UInt16(old ^ max(old, new)) << shift
            bytes[offset] ^= UInt8(flipped & 255)
            bytes[offset + 1] ^= UInt8(flipped >> 8)
        }
    }

    /// Encodes the runs from the first register to the last anew, with the neighbours that they
    /// may join. The other runs are only counted, which finds a corrupted value.
    private static func sparseSplice(
        raising registers: consuming [Register], in bytes: RawSpan
    ) throws(DecodingError) -> Splice? {
        if registers.count > 1 { registers.sort { ($0.index, $1.value) < ($1.index, $0.value) } }
        var cursor = SparseCursor()
        cursor.advance(toRegister: (registers.first?.index ?? 0) - 1, in: bytes)
        let start = cursor.offset
        var runs = SparseWriter()
        var next = 0
        var isChanged = false
        while let run = cursor.run(in: bytes), next < registers.count || run.value == runs.value {
            guard run.end <= registersCount else { throw .corrupted }
            var index = cursor.index
            while next < registers.count, registers[next].index < run.end {
                let register = registers[next]
                next += 1
                // The highest value for a register comes first.
                guard register.index >= index, register.value > run.value else { continue }
                runs.append(run.value, count: register.index - index)
                runs.append(register.value, count: 1)
                index = register.index + 1
                isChanged = true
            }
            runs.append(run.value, count: run.end - index)
            cursor.advance(past: run)
        }
        let removed = start..<cursor.offset
        cursor.advance(toRegister: registersCount, in: bytes)
        guard cursor.index == registersCount, cursor.offset == bytes.count else { throw .corrupted }
        guard isChanged else { return nil }
        let keptBytes = bytes.count - headBytes - removed.count
        if let inserted = runs.finish(), keptBytes + inserted.count <= sparseBytesMax {
            return Splice(removed: removed, inserted: inserted)
        }
        var all = try HyperLogLog(bytes)
        for index in registers.indices { all.raise(registers[index]) }
        return Splice(removed: 0..<bytes.count, inserted: all.encode())
    }
}
