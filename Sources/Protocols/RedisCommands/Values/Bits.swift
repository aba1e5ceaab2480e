import Keyspace
import Safety
import Storage
import Wire

/// Commands on the bits of a string: SETBIT, BITCOUNT, BITFIELD and others.
extension Call {
    private static var badOffset: StaticString {
        "ERR bit offset is not an integer or out of range"
    }

    /// Looks up a string for reading, on this shard or lent by another. Empty if the key does not
    /// exist; nil when the error has been written. Valid until the next text is read.
    @unsafe @_lifetime(immortal)
    func lookUpText(
        _ key: RawSpan, exists: inout Bool, wrongType: StaticString = RedisError.wrongType
    ) -> RawSpan? {
        if let block = unsafe scratch.lent?.recordBlock(of: key) {
            exists = block.count > 0
            guard exists else { return RawSpan() }
            let (value, _) = unsafe RecordBlock.read(block)
            guard value.kind.isString else {
                out.writeError(wrongType)
                return nil
            }
            let text =
                unsafe value.kind == .json ? scratch.decodeJSONString(value.bytes) : value.bytes
            return unsafe RawSpan(unsafeBuffer: text)
        }
        exists = false
        switch lookUp(key) {
        case .refused: return nil
        case .missing: return RawSpan()
        case .record(let record) where unsafe record.kind.isString:
            exists = true
            return unsafe stringValue(of: record)
        case .record:
            out.writeError(wrongType)
            return nil
        }
    }

    /// The bytes of a string that SETRANGE, SETBIT or BITFIELD touches. nil: this is another
    /// command, or it fails.
    public func touchedByteRange() -> Range<Int>? {
        switch metadata.command {
        case .setrange, .setbit:
            guard let offset = RESPNumber.parseInteger(arguments[2]), offset >= 0,
                case let start = Int(metadata.command == .setbit ? offset >> 3 : offset),
                start < store.limits.valueBytesMax
            else { return nil }
            return start..<start + arguments[3].count
        case .bitfield, .bitfieldRO:
            let offsets = (parseBitFieldOperations() ?? []).map { $0.offset >> 3 }
            guard let first = offsets.min(), let last = offsets.max() else { return nil }
            return first..<last + 1
        default: return nil
        }
    }

    // MARK: One bit

    /// The offset of a bit; nil when the error has been written.
    private func parseBitOffset(_ argument: RawSpan, fieldBits: Int? = nil) -> Int? {
        var digits = argument
        var scale: Int64 = 1
        if let fieldBits, argument.first == UInt8(ascii: "#") {
            digits = argument.extracting(1...)
            scale = Int64(fieldBits)
        }
        guard let number = RESPNumber.parseInteger(digits), number >= 0,
            case let (offset, overflows) = number.multipliedReportingOverflow(by: scale),
            !overflows,
            offset >> 3 < Int64(store.limits.valueBytesMax)
        else {
            out.writeError(Self.badOffset)
            return nil
        }
        return Int(offset)
    }

    func setBit() {
        guard let offset = parseBitOffset(arguments[2]) else { return }
        guard let on = RESPNumber.parseInteger(arguments[3]), on == 0 || on == 1 else {
            return out.writeError("ERR bit is not an integer or out of range")
        }
        guard let record = unsafe lookUpString(arguments[1]) else { return }
        let text = unsafe stringValueOrEmpty(of: record)
        let at = offset >> 3
        let mask = UInt8(0x80) >> UInt8(offset & 7)
        let before = at < text.count ? text[at] : 0
        if at >= text.count || (before & mask != 0) != (on == 1) {
            var byte = on == 1 ? before | mask : before & ~mask
            let end = text.count
            let count = unsafe withUnsafeBytes(of: &byte) {
                unsafe overwriteBytes(
                    with: $0.bytes, at: at, of: record, end: end, key: arguments[1], event: .setbit)
            }
            if count == nil { return }
        } else if !mayOverwrite(arguments[1]) {
            return out.writeError(RedisError.noPermission)
        }
        out.writeInteger(before & mask == 0 ? 0 : 1)
    }

    func getBit() {
        var exists = false
        guard let offset = parseBitOffset(arguments[2]),
            let text = unsafe lookUpText(arguments[1], exists: &exists)
        else { return }
        let at = offset >> 3
        let byte = at < text.count ? text[at] : 0
        out.writeInteger(Int(byte >> UInt8(7 - offset & 7) & 1))
    }

    // MARK: Ranges of bits

    /// Parses `start end [BYTE|BIT]` as a range of bits; nil when the error has been written. Redis
    /// checks the unit last for BITCOUNT, and before `end` for BITPOS.
    private func parseBitRange(from index: Int, of text: RawSpan, isCount: Bool) -> Range<
        Int
    >? {
        guard var first = parseInteger(arguments[index]) else { return nil }
        let hasUnit = arguments.count > index + 2
        let isBits = hasUnit && arguments[index + 2].equalsOption("bit")
        let isUnit = !hasUnit || isBits || arguments[index + 2].equalsOption("byte")
        if !isCount, !isUnit {
            out.writeError(RedisError.syntax)
            return nil
        }
        let count = Int64(text.count) * (isBits ? 8 : 1)
        var last = count - 1
        if arguments.count > index + 1 {
            guard let number = parseInteger(arguments[index + 1]) else { return nil }
            last = number
            if isCount, first < 0, last < 0, first > last { return 0..<0 }
        }
        guard isUnit else {
            out.writeError(RedisError.syntax)
            return nil
        }
        if first < 0 { first = max(0, count + first) }
        if last < 0 { last = max(0, count + last) }
        last = min(last, count - 1)
        guard first <= last else { return 0..<0 }
        return isBits ? Int(first)..<Int(last + 1) : Int(first) * 8..<Int(last + 1) * 8
    }

    func countBits() {
        var exists = false
        guard let text = unsafe lookUpText(arguments[1], exists: &exists) else { return }
        guard exists else { return out.writeInteger(0) }
        guard arguments.count != 3, arguments.count <= 5 else {
            return out.writeError(RedisError.syntax)
        }
        var range = 0..<text.count * 8
        if arguments.count > 3 {
            guard let requested = parseBitRange(from: 2, of: text, isCount: true) else { return }
            range = requested
        }
        var count = 0
        var at = range.lowerBound
        while at < range.upperBound {
            if at & 7 == 0, range.upperBound - at >= 64 {
                count += text.integer(at: at >> 3, as: UInt64.self).nonzeroBitCount
                at += 64
            } else {
                count += Int(text[at >> 3] >> UInt8(7 - at & 7) & 1)
                at += 1
            }
        }
        out.writeInteger(count)
    }

    func findBit() {
        guard let bit = parseInteger(arguments[2]) else { return }
        guard bit == 0 || bit == 1 else {
            return out.writeError("ERR The bit argument must be 1 or 0.")
        }
        var exists = false
        guard let text = unsafe lookUpText(arguments[1], exists: &exists) else { return }
        guard exists else { return out.writeInteger(bit == 1 ? -1 : 0) }
        guard arguments.count <= 6 else { return out.writeError(RedisError.syntax) }
        var range = 0..<text.count * 8
        if arguments.count > 3 {
            guard let requested = parseBitRange(from: 3, of: text, isCount: false) else { return }
            range = requested
        }
        // Skip whole bytes that do not contain the wanted bit.
        let skippedByte: UInt8 = bit == 1 ? 0 : 255
        var at = range.lowerBound
        while at < range.upperBound {
            let byte = text[at >> 3]
            if at & 7 == 0, byte == skippedByte, range.upperBound - at >= 8 {
                at += 8
                continue
            }
            if Int64(byte >> UInt8(7 - at & 7) & 1) == bit { return out.writeInteger(at) }
            at += 1
        }
        // Without an explicit end, the string counts as padded with zeros.
        let isZeroPadded = bit == 0 && arguments.count < 5 && !range.isEmpty
        out.writeInteger(isZeroPadded ? range.upperBound : -1)
    }

    // MARK: BITOP

    /// The most bytes that one BITOP may process. It runs in one turn, while other clients wait.
    private static var combinedBytesMax: Int { 64 << 20 }

    func applyBitOperation() {
        let name = arguments[1]
        let isAnd = name.equalsOption("and")
        let isXor = name.equalsOption("xor")
        let isNot = name.equalsOption("not")
        guard isAnd || isXor || isNot || name.equalsOption("or") else {
            return out.writeError(RedisError.syntax)
        }
        guard !isNot || arguments.count == 4 else {
            return out.writeError("ERR BITOP NOT must be called with a single source key.")
        }
        var result: [UInt8] = []
        for index in 3..<arguments.count {
            var exists = false
            guard let text = unsafe lookUpText(arguments[index], exists: &exists) else { return }
            if index == 3 {
                result = Array(text)
                if isNot { Self.combineBytes(&result, with: text) { byte, _ in ~byte } }
                continue
            }
            guard (arguments.count - 3) * max(text.count, result.count) <= Self.combinedBytesMax
            else {
                return out.writeError("ERR BITOP combines at most 64 MiB: name fewer keys at once")
            }
            result += repeatElement(0, count: max(0, text.count - result.count))
            if isAnd {
                Self.combineBytes(&result, with: text) { $0 & $1 }
                let rest = text.count..<result.count
                result.replaceSubrange(rest, with: repeatElement(0, count: rest.count))
            } else if isXor {
                Self.combineBytes(&result, with: text) { $0 ^ $1 }
            } else {
                Self.combineBytes(&result, with: text) { $0 | $1 }
            }
        }
        storeStringResult(result, key: arguments[2])
    }

    /// Combines `text` into the first bytes of `result`, eight at a time.
    @inline(__always)
    private static func combineBytes(
        _ result: inout [UInt8], with text: RawSpan, using by: (UInt64, UInt64) -> UInt64
    ) {
        unsafe result.withUnsafeMutableBytes { bytes in
            let whole = text.count & ~7
            for at in stride(from: 0, to: whole, by: 8) {
                let one = unsafe bytes.loadUnaligned(fromByteOffset: at, as: UInt64.self)
                let other = text.integer(at: at, as: UInt64.self)
                unsafe bytes.storeBytes(of: by(one, other), toByteOffset: at, as: UInt64.self)
            }
            for at in whole..<text.count {
                unsafe bytes[at] = UInt8(
                    truncatingIfNeeded: by(UInt64(bytes[at]), UInt64(text[at])))
            }
        }
    }

    /// Stores the result of a command as a string and replies with its length. An empty result
    /// deletes the key.
    private func storeStringResult(_ result: [UInt8], key: RawSpan) {
        guard !result.isEmpty else {
            if writableKeyExists(key), !delete(key, event: .del) {
                return
            }
            return out.writeInteger(0)
        }
        if put(key, kind: .bytes, bytes: result.bytes, event: .set) {
            out.writeInteger(result.count)
        }
    }

    // MARK: BITFIELD

    private struct BitFieldOperation {
        enum Kind { case get, set, increment }

        var kind: Kind
        var field: BitField
        var offset: Int
        var value: Int64 = 0
        var overflow: BitField.Overflow
    }

    private func parseBitFieldOperations() -> [BitFieldOperation]? {
        var operations: [BitFieldOperation] = []
        var overflow = BitField.Overflow.wrap
        var index = 2
        while index < arguments.count {
            let left = arguments.count - index - 1
            let name = arguments[index]
            var kind = BitFieldOperation.Kind.get
            if name.equalsOption("overflow"), left >= 1 {
                let argument = arguments[index + 1]
                if argument.equalsOption("wrap") {
                    overflow = .wrap
                } else if argument.equalsOption("sat") {
                    overflow = .saturate
                } else if argument.equalsOption("fail") {
                    overflow = .fail
                } else {
                    out.writeError("ERR Invalid OVERFLOW type specified")
                    return nil
                }
                index += 2
                continue
            } else if name.equalsOption("set"), left >= 3 {
                kind = .set
            } else if name.equalsOption("incrby"), left >= 3 {
                kind = .increment
            } else if !name.equalsOption("get") || left < 2 {
                out.writeError(RedisError.syntax)
                return nil
            }
            guard let field = BitField(arguments[index + 1]) else {
                out.writeError(
                    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is."
                )
                return nil
            }
            guard let offset = parseBitOffset(arguments[index + 2], fieldBits: field.bits) else {
                return nil
            }
            var one = BitFieldOperation(
                kind: kind, field: field, offset: offset, overflow: overflow)
            if kind != .get {
                guard let value = parseInteger(arguments[index + 3]) else { return nil }
                one.value = value
            }
            operations.append(one)
            index += kind == .get ? 3 : 4
        }
        if metadata.command == .bitfieldRO, operations.contains(where: { $0.kind != .get }) {
            out.writeError("ERR BITFIELD_RO only supports the GET subcommand")
            return nil
        }
        return operations
    }

    func runBitFieldOperations() {
        guard let operations = parseBitFieldOperations() else { return }
        guard let record = unsafe lookUpString(arguments[1]) else { return }
        let text = unsafe stringValueOrEmpty(of: record)
        let end = text.count
        // Only the bytes that contain the fields are read and written.
        let first = operations.map { $0.offset >> 3 }.min() ?? 0
        let last = operations.map { ($0.offset + $0.field.bits - 1) >> 3 }.max() ?? 0
        let lastWritten =
            operations.filter { $0.kind != .get }.map { ($0.offset + $0.field.bits - 1) >> 3 }.max()
        var window = first < end ? Array(text.extracting(first..<min(end, last + 1))) : []
        window += [UInt8](repeating: 0, count: last + 1 - first - window.count)
        let before = window

        out.beginArray(operations.count)
        for one in operations {
            let at = one.offset - first * 8
            let old = one.field.read(window, at: at)
            let new: Int64? =
                switch one.kind {
                case .get: old
                case .set: one.field.applyingOverflow(to: one.value, overflow: one.overflow)
                case .increment: one.field.sum(old, one.value, overflow: one.overflow)
                }
            guard let new else {
                out.writeNull()
                continue
            }
            if one.kind != .get { one.field.write(new, to: &window, at: at) }
            out.writeInteger(one.kind == .increment ? new : old)
        }
        guard let lastWritten else { return }
        guard lastWritten >= end || window != before else {
            if !mayOverwrite(arguments[1]) {
                refuseWrite(.notOwner)
            }
            return
        }
        let changed = window.bytes.extracting(...(lastWritten - first))
        _ = unsafe overwriteBytes(
            with: changed, at: first, of: record, end: end, key: arguments[1], event: .setbit)

    }
}
