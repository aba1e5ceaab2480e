import Safety

/// The sparse form of a HyperLogLog, which stores runs of equal registers.
extension HyperLogLog {
    /// Above either limit, Redis uses the dense form.
    static let sparseBytesMax = 3000
    static let sparseValueMax: UInt8 = 32

    /// A position between two runs.
    struct SparseCursor {
        struct Run {
            let value: UInt8
            /// The register after the run. In a corrupted value it may not exist.
            let end: Int
            let encodedBytes: Int
        }

        private(set) var offset = headBytes
        /// The first register of the next run.
        private(set) var index = 0

        /// The next run; nil at the end of the bytes.
        @inline(__always)
        func run(in bytes: RawSpan) -> Run? {
            guard offset < bytes.count else { return nil }
            let first = bytes[offset]
            if first & 0x80 != 0 {
                let value = (first >> 2 & 31) + 1
                return Run(value: value, end: index + Int(first & 3) + 1, encodedBytes: 1)
            }
            if first & 0x40 == 0 {
                return Run(value: 0, end: index + Int(first) + 1, encodedBytes: 1)
            }
            // A missing second byte produces an impossibly long run.
            let second = offset + 1 < bytes.count ? Int(bytes[offset + 1]) : registersCount
            return Run(value: 0, end: index + (Int(first & 63) << 8 | second) + 1, encodedBytes: 2)
        }

        @inline(__always)
        mutating func advance(past run: Run) {
            offset += run.encodedBytes
            index = run.end
        }

        /// Skips the runs that end before a register.
        mutating func advance(toRegister target: Int, in bytes: RawSpan) {
            while true {
                while let count = registerCount(ofEightRunsIn: bytes), index + count <= target {
                    offset += 8
                    index += count
                }
                guard let run = run(in: bytes), run.end <= target else { return }
                advance(past: run)
            }
        }

        /// Adds up the lengths of the next eight runs in one word; nil unless each has one byte.
        @inline(__always)
        private func registerCount(ofEightRunsIn bytes: RawSpan) -> Int? {
            guard offset + 8 <= bytes.count else { return nil }
            let word = bytes.integer(at: offset, as: UInt64.self)
            let ones: UInt64 = 0x0101_0101_0101_0101
            let zeroRuns = ~word >> 7 & ones
            guard word >> 6 & zeroRuns == 0 else { return nil }
            // A run of zeros has six bits of length, and any other run has two.
            let lengths = word & (3 &* ones | 0x3C &* zeroRuns)
            let pairs = (lengths &+ lengths >> 8) & 0x00FF_00FF_00FF_00FF
            return Int((pairs &* 0x0001_0001_0001_0001) >> 48) + 8
        }
    }

    /// Encodes registers in their order, and joins equal neighbours into runs.
    struct SparseWriter {
        /// The value of the last register.
        private(set) var value: UInt8 = 0
        /// How many registers of that value are not encoded yet.
        private var count = 0
        private var bytes: [UInt8] = []
        private var hasLargeValue = false

        @inline(__always)
        mutating func append(_ value: UInt8, count: Int) {
            guard count > 0 else { return }
            if value != self.value {
                encodePendingRun()
                self.value = value
            }
            self.count += count
        }

        /// nil: a value is too large for the sparse form.
        mutating func finish() -> [UInt8]? {
            encodePendingRun()
            return hasLargeValue ? nil : bytes
        }

        private mutating func encodePendingRun() {
            if value > sparseValueMax {
                hasLargeValue = true
            } else if value > 0 {
                for left in stride(from: count, to: 0, by: -4) {
                    bytes.append(0x80 | (value - 1) << 2 | UInt8(min(left, 4) - 1))
                }
            } else if count > 64 {
                bytes.append(0x40 | UInt8((count - 1) >> 8))
                bytes.append(UInt8((count - 1) & 255))
            } else if count > 0 {
                bytes.append(UInt8(count - 1))
            }
            count = 0
        }
    }
}
