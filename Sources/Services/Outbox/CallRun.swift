import Keyspace

/// Consecutive calls of one kind on one key. The key's shard executes them in one step.
public struct CallRun: Sendable {
    /// The numbers travel between nodes.
    public enum Kind: UInt8, Sendable { case records, entries, messages }

    public struct Call: Sendable {
        /// It rises with each call on a key, also after the database was restored.
        public let number: UInt64
        /// Where its value is in `values`. A deletion and a withdrawal have none.
        public let valueRange: Range<Int>
        /// 0: the record does not expire.
        public let ttlMs: Int64
        /// The entry that it replaces or withdraws. Empty: it names none.
        public let id: [UInt8]
        public let isQuiet: Bool
        /// `hooks => false`
        public let isMuted: Bool

        /// Among appends: it has an `id` or `quiet`, and so needs an inbox.
        public var isReplacing: Bool { !id.isEmpty || isQuiet }

        /// Among entries: it may be written together with its neighbours.
        public var isPlainAppend: Bool { !valueRange.isEmpty && !isReplacing && !isMuted }
    }

    public let table: [UInt8]
    public let key: [UInt8]
    public let kind: Kind
    /// How many entries the log keeps; nil leaves its limit as it is.
    public let keep: Int?
    public private(set) var calls: [Call] = []
    public private(set) var values: [UInt8] = []

    /// A run of withdrawals makes no log.
    public var hasAppends: Bool { kind == .entries && !values.isEmpty }

    mutating func add(
        number: UInt64, value: some Sequence<UInt8>, ttlMs: Int64, id: [UInt8], isQuiet: Bool,
        isMuted: Bool
    ) {
        let start = values.count
        values += value
        calls.append(
            Call(
                number: number, valueRange: start..<values.count, ttlMs: ttlMs, id: id,
                isQuiet: isQuiet, isMuted: isMuted))
    }
}

/// What became of a run's first calls. The others have to be sent again.
public struct RunResult: Sendable {
    /// For each finished call: nil if it is applied and safe, or why it can never be applied.
    public var failures: [String?] = []
    /// Why the next call can't be applied now.
    public var delayReason = ""

    public init(delayReason: String = "") { self.delayReason = delayReason }

    var mustWait: Bool { failures.isEmpty || !delayReason.isEmpty }
}

extension CallRun {
    private static var quietFlag: UInt8 { 1 }
    private static var mutedFlag: UInt8 { 2 }

    /// `untilMs` is the deadline on the cluster's clock.
    public static func pack(_ runs: [CallRun], untilMs: Int64) -> [UInt8] {
        var packer = Packer()
        packer.put(untilMs)
        packer.put(UInt32(runs.count))
        for run in runs {
            packer.put(run.table)
            packer.put(run.key)
            packer.put(run.kind.rawValue)
            packer.put(Int32(run.keep ?? -1))
            packer.put(UInt32(run.calls.count))
            for call in run.calls {
                packer.put(call.number)
                packer.put(Array(run.values[call.valueRange]))
                packer.put(call.ttlMs)
                packer.put(call.id)
                packer.put((call.isQuiet ? quietFlag : 0) | (call.isMuted ? mutedFlag : 0))
            }
        }
        return packer.bytes
    }

    public static func unpack(_ bytes: [UInt8]) -> (runs: [CallRun], untilMs: Int64)? {
        var from = Unpacker(bytes)
        let untilMs = from.read(Int64.self)
        var runs: [CallRun] = []
        for _ in 0..<from.readCount(bytesMin: 17) {
            let table = from.readBytes()
            let key = from.readBytes()
            guard let kind = Kind(rawValue: from.read(UInt8.self)) else { return nil }
            let keep = Int(from.read(Int32.self))
            var run = CallRun(table: table, key: key, kind: kind, keep: keep < 0 ? nil : keep)
            for _ in 0..<from.readCount(bytesMin: 25) {
                let number = from.read(UInt64.self)
                let value = from.readBytes()
                let ttlMs = from.read(Int64.self)
                let id = from.readBytes()
                let flags = from.read(UInt8.self)
                run.add(
                    number: number, value: value, ttlMs: ttlMs, id: id,
                    isQuiet: flags & quietFlag != 0, isMuted: flags & mutedFlag != 0)
            }
            runs.append(run)
        }
        return from.isValid ? (runs, untilMs) : nil
    }
}

extension RunResult {
    public static func pack(_ results: [RunResult]) -> [UInt8] {
        var packer = Packer()
        for result in results {
            packer.put(texts: result.failures.map { $0 ?? "" })
            packer.put(result.delayReason)
        }
        return packer.bytes
    }

    public static func unpack(_ bytes: [UInt8], count: Int) -> [RunResult]? {
        var from = Unpacker(bytes)
        let results = (0..<count).map { _ in
            var result = RunResult()
            result.failures = from.readTexts().map { $0.isEmpty ? nil : $0 }
            result.delayReason = from.readText()
            return result
        }
        return from.isValid ? results : nil
    }
}
