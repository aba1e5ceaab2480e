import Keyspace
import Safety
import Storage
import Wire

/// Counts distinct elements without storing them: PFADD, PFCOUNT, PFMERGE.
extension Call {
    func countHyperLogLogUnion() {
        if let all = unionOfHyperLogLogs() { out.writeInteger(Int64(all.estimate)) }
    }

    func mergeHyperLogLogs() {
        guard var all = unionOfHyperLogLogs() else { return }
        if storeHyperLogLog(&all, key: arguments[1]) { out.writeOK() }
    }

    private func refuseInvalidHyperLogLog(_ damage: HyperLogLog.DecodingError) {
        out.writeError(
            damage == .otherValue
                ? "WRONGTYPE Key is not a valid HyperLogLog string value."
                : "INVALIDOBJ Corrupted HLL object detected")
    }

    /// Parses a string as a HyperLogLog; nil when the error has been written.
    private func parseHyperLogLog(_ text: RawSpan) -> HyperLogLog? {
        do throws(HyperLogLog.DecodingError) {
            return try HyperLogLog(text)
        } catch {
            refuseInvalidHyperLogLog(error)
            return nil
        }
    }

    private func storeHyperLogLog(_ one: inout HyperLogLog, key: RawSpan, estimate: UInt64? = nil)
        -> Bool
    {
        let value = one.encode(estimate: estimate)
        return put(key, kind: .bytes, bytes: value.bytes, expiry: .keep, event: .pfadd)
    }

    /// Writes only the bytes that change, to memory and to the journal.
    func addToHyperLogLog() {
        guard let record = unsafe lookUpString(arguments[1]) else { return }
        let registers = (2..<arguments.count).map { HyperLogLog.register(for: arguments[$0]) }
        guard let record = unsafe record else {
            let value = HyperLogLog.encode(raising: registers)
            if put(arguments[1], kind: .bytes, bytes: value.bytes, event: .pfadd) {
                out.writeInteger(1)
            }
            return
        }
        let splice: HyperLogLog.Splice?
        do throws(HyperLogLog.DecodingError) {
            splice = try unsafe HyperLogLog.splice(raising: registers, in: stringValue(of: record))
        } catch {
            return refuseInvalidHyperLogLog(error)
        }
        guard let splice else { return replyUnchanged(arguments[1]) }
        let inserted = splice.inserted
        let count = unsafe replaceBytes(
            splice.removed, of: record, with: inserted.bytes, key: arguments[1], event: .pfadd)
        if count != nil { out.writeInteger(1) }
    }

    /// Computes the estimate once after each change, and caches it in the value, as Redis does.
    func countHyperLogLog() {
        var exists = false
        guard let text = unsafe lookUpText(arguments[1], exists: &exists) else { return }
        guard exists else { return out.writeInteger(0) }
        guard HyperLogLog.hasValidHead(text) else { return refuseInvalidHyperLogLog(.otherValue) }
        if let kept = HyperLogLog.cachedEstimate(in: text) { return out.writeInteger(Int64(kept)) }
        guard let one = parseHyperLogLog(text) else { return }
        let count = one.estimate
        out.writeInteger(Int64(count))
        // The count is not cached inside a transaction, where a read must not write. A client that
        // may not change the key still gets the count.
        guard !context.ownsLocks, !scratch.isInTransaction,
            mayOverwrite(arguments[1]),
            unsafe uncheckedRecord(arguments[1])?.kind == .bytes
        else { return }
        var littleEndian = count.littleEndian
        unsafe withUnsafeBytes(of: &littleEndian) { bytes in
            var kept = unsafe makeCommand(.splice, arguments[1])
            unsafe kept.value.kind = .bytes
            kept.splice = unsafe ListSplice(offset: 8, removed: 8, inserted: bytes, countChange: 0)
            let reply = unsafe store.execute(kept)
            if reply.status == .updated { store.commitPoint.reveal(upTo: reply.position) }
        }
    }

    /// The most HyperLogLogs in one command. They are merged in one turn, while other clients wait.
    private static var mergedHyperLogLogsMax: Int { 1024 }

    /// Merges all HyperLogLogs that a command names; nil when the error has been written.
    private func unionOfHyperLogLogs() -> HyperLogLog? {
        guard arguments.count - 1 <= Self.mergedHyperLogLogsMax else {
            out.writeError("ERR PFCOUNT and PFMERGE take at most 1024 keys")
            return nil
        }
        var all = HyperLogLog()
        for index in 1..<arguments.count {
            var exists = false
            guard let text = unsafe lookUpText(arguments[index], exists: &exists) else {
                return nil
            }
            guard exists else { continue }
            do throws(HyperLogLog.DecodingError) {
                // The first key is the target of PFMERGE, and the result keeps its header.
                if index == 1 { all = try HyperLogLog(text) } else { try all.merge(text) }
            } catch {
                refuseInvalidHyperLogLog(error)
                return nil
            }
        }
        return all
    }

    // MARK: Looking inside

    func debugHyperLogLog() {
        var exists = false
        guard let text = unsafe lookUpText(arguments[2], exists: &exists) else { return }
        guard exists else { return out.writeError("ERR The specified key does not exist") }
        guard var one = parseHyperLogLog(text) else { return }
        let name = arguments[1]
        if name.equalsOption("encoding") {
            out.writeSimpleString(one.isDense ? "dense" : "sparse")
        } else if name.equalsOption("decode") {
            guard !one.isDense else { return out.writeError("ERR HLL encoding is not sparse") }
            var runs: [String] = []
            HyperLogLog.forEachSparseRun(in: text) { count, value in
                runs.append(
                    value == 0 ? "\(count > 64 ? "Z" : "z"):\(count)" : "v:\(value),\(count)")
            }
            out.writeBulk(runs.joined(separator: " "))
        } else if name.equalsOption("getreg") {
            out.beginArray(HyperLogLog.registersCount)
            for value in one.registers { out.writeInteger(Int(value)) }
        } else if name.equalsOption("todense") {
            guard !one.isDense else { return out.writeInteger(0) }
            one.makeDense()
            let kept = HyperLogLog.cachedEstimate(in: text)
            if storeHyperLogLog(&one, key: arguments[2], estimate: kept) { out.writeInteger(1) }
        } else {
            out.writeError("ERR Unknown PFDEBUG subcommand '", quoting: name, tail: "'")
        }
    }

    /// PFSELFTEST: checks that the estimates are accurate enough.
    func runHyperLogLogSelfTest() {
        var one = HyperLogLog()
        var next = 10
        for number in 1...10_000 {
            var element = UInt64(number).littleEndian
            _ = unsafe withUnsafeBytes(of: &element) { unsafe one.add($0.bytes) }
            guard number == next else { continue }
            next *= 10
            let error = abs(Double(one.estimate) - Double(number))
            // The standard error is 0.81 %.
            guard error <= max(1, Double(number) * 0.05) else {
                return out.writeError("ERR TESTFAILED Too big error")
            }
        }
        out.writeOK()
    }
}
