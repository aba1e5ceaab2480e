import Journal
import Keyspace
import Safety
import Storage
import Wire

/// Counts distinct elements without storing them: PFADD, PFCOUNT, PFMERGE.
extension Call {
    func countUnion() {
        if let all = unite() { out.writeInteger(Int64(all.estimate)) }
    }

    func mergeEstimates() {
        guard var all = unite() else { return }
        if store(&all, words[1]) { out.writeOK() }
    }

    private func refuse(_ damage: HyperLogLog.DecodingError) {
        out.writeError(
            damage == .otherValue
                ? "WRONGTYPE Key is not a valid HyperLogLog string value."
                : "INVALIDOBJ Corrupted HLL object detected")
    }

    /// Parses a string as a HyperLogLog; nil when the error has been written.
    private func estimate(_ text: RawSpan) -> HyperLogLog? {
        do throws(HyperLogLog.DecodingError) {
            return try HyperLogLog(text)
        } catch {
            refuse(error)
            return nil
        }
    }

    private func store(_ one: inout HyperLogLog, _ key: RawSpan, estimate: UInt64? = nil) -> Bool {
        let value = one.encode(estimate: estimate)
        return put(key, .bytes, value.bytes, expiry: .keep, event: .pfadd)
    }

    func addToEstimate() {
        var isThere = false
        guard let text = unsafe lookText(words[1], isThere: &isThere) else { return }
        var one = HyperLogLog()
        if isThere {
            guard let kept = estimate(text) else { return }
            one = kept
        }
        var isChanged = !isThere
        for place in 2..<max(2, words.count) where one.add(words[place]) { isChanged = true }
        guard isChanged else { return replyUnchanged(words[1]) }
        if store(&one, words[1]) { out.writeInteger(1) }
    }

    /// Computes the estimate once after each change, and caches it in the value, as Redis does.
    func countEstimate() {
        var isThere = false
        guard let text = unsafe lookText(words[1], isThere: &isThere) else { return }
        guard isThere else { return out.writeInteger(0) }
        guard HyperLogLog.hasValidHead(text) else { return refuse(.otherValue) }
        if let kept = HyperLogLog.cachedEstimate(in: text) { return out.writeInteger(Int64(kept)) }
        guard let one = estimate(text) else { return }
        let count = one.estimate
        out.writeInteger(Int64(count))
        // The count is not cached inside a transaction, where a read must not write. A client that
        // may not change the key still gets the count.
        guard !context.ownsLocks, !scratch.isInTransaction,
            mayOverwrite(words[1]),
            unsafe stored(words[1])?.kind == .bytes
        else { return }
        var littleEndian = count.littleEndian
        unsafe withUnsafeBytes(of: &littleEndian) { bytes in
            var kept = unsafe command(.splice, words[1])
            unsafe kept.value.kind = .bytes
            kept.splice = unsafe ListSplice(offset: 8, removed: 8, inserted: bytes, countChange: 0)
            let reply = unsafe store.execute(kept)
            if reply.status == .updated { store.revealedWrite = reply.position }
        }
    }

    /// The most HyperLogLogs in one command. They are merged in one turn, while other clients wait.
    private static var unitedEstimatesMax: Int { 1024 }

    /// Merges all HyperLogLogs that a command names; nil when the error has been written.
    private func unite() -> HyperLogLog? {
        guard words.count - 1 <= Self.unitedEstimatesMax else {
            out.writeError("ERR PFCOUNT and PFMERGE take at most 1024 keys")
            return nil
        }
        var all = HyperLogLog()
        for place in 1..<words.count {
            var isThere = false
            guard let text = unsafe lookText(words[place], isThere: &isThere) else { return nil }
            guard isThere else { continue }
            guard let one = estimate(text) else { return nil }
            // The first key is the target of PFMERGE, and the result keeps its header.
            if place == 1 { all = one } else { all.merge(one) }
        }
        return all
    }

    // MARK: Looking inside

    func debugEstimate() {
        var isThere = false
        guard let text = unsafe lookText(words[2], isThere: &isThere) else { return }
        guard isThere else { return out.writeError("ERR The specified key does not exist") }
        guard var one = estimate(text) else { return }
        let name = words[1]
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
            out.beginArray(one.registers.count)
            for value in one.registers { out.writeInteger(Int(value)) }
        } else if name.equalsOption("todense") {
            guard !one.isDense else { return out.writeInteger(0) }
            one.makeDense()
            let kept = HyperLogLog.cachedEstimate(in: text)
            if store(&one, words[2], estimate: kept) { out.writeInteger(1) }
        } else {
            out.error("ERR Unknown PFDEBUG subcommand '", word: name, "'")
        }
    }

    /// PFSELFTEST: checks that the estimates are accurate enough.
    func testEstimates() {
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
