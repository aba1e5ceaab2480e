import HTTPAPI
import Keyspace
import Safety
import Storage
import Wire

/// Which entries of a batch may be appended now, and what has become of the others.
///
/// An entry waits until the previous one of its key has its result. So a key's entries keep their
/// order on every path, and none is stored behind one that a retry may still append: the retry
/// could no longer put that one in its place.
struct BatchProgress {
    let body: BatchBody
    /// It has an `Idempotency-Key`, so a repeat appends the entries that have failed.
    private let isRepeatable: Bool
    /// The positions of the entries that wait for no other, in the order in which they are taken. It
    /// begins with the first entry of each key.
    private var ready: [Int]
    private var takenCount = 0
    private var offsets: [LogOffset?]
    /// The members of the reply's `errors`.
    private var errors: [UInt8] = []

    /// The body has been read to its end.
    init(_ body: BatchBody, isRepeatable: Bool) {
        self.body = body
        self.isRepeatable = isRepeatable
        ready = body.entries.indices.filter { body.entries[$0].number == 0 }
        offsets = Array(repeating: nil, count: body.entries.count)
    }

    /// The memory of the batch and of its reply so far.
    var memoryBytes: Int { body.memoryBytes + errors.capacity }

    /// The position of the entry to take next. nil: all others are finished, or wait for a result.
    var next: Int? { takenCount < ready.count ? ready[takenCount] : nil }

    mutating func didTakeNext() {
        invariant(next != nil, "a batch has taken an entry that was not ready")
        takenCount += 1
    }

    /// Makes the taken entries ready again. Call it after the check of rights, which takes the
    /// first entry of each key and records no result.
    mutating func restart() { takenCount = 0 }

    mutating func didStore(at position: Int, offset: LogOffset) {
        offsets[position] = offset
        if let next = body.entries[position].next { ready.append(next) }
    }

    mutating func didFail(at position: Int, status: HTTPStatus, error: ErrorText) {
        addError(at: position, status: status, bodyOfError: error.body)
        var next = body.entries[position].next
        let mayComeLater =
            status == .serviceUnavailable || status == .insufficientStorage && isRepeatable
        guard mayComeLater else {
            if let next { ready.append(next) }
            return
        }
        let reason: ErrorText =
            "An earlier entry of this key got \(Int(status.rawValue)): send them all again"
        let leftOut = reason.body
        while let later = next {
            addError(at: later, status: status, bodyOfError: leftOut)
            next = body.entries[later].next
        }
    }

    /// For a list of keys: `{"offsets":{"a":"…"},"errors":{"b":{"status":507,"error":"…"}}}`.
    /// For a list of entries: `{"offsets":["…",null],"errors":{"1":{"status":507,"error":"…"}}}`.
    var reply: [UInt8] {
        var bytesMax = #"{"offsets":[],"errors":{}}"#.utf8.count + errors.count
        bytesMax += offsets.count * (LogOffset.quotedBytes + 2)
        if body.isListOfKeys {
            for entry in body.entries { bytesMax += LossyJSONString.encodedCount(entry.key.bytes) }
        }
        return [UInt8](capacity: bytesMax) { writer in
            writer.write("{\"offsets\":")
            if body.isListOfKeys {
                writeOffsetsByKey(into: &writer)
            } else {
                writeOffsetsByPosition(into: &writer)
            }
            writer.write(",\"errors\":{")
            writer.write(errors.bytes)
            writer.write("}}")
        }
    }

    private func writeOffsetsByKey(into writer: inout ByteWriter) {
        writer.write("{")
        let start = writer.count
        for (entry, offset) in zip(body.entries, offsets) {
            guard let offset else { continue }
            if writer.count > start { writer.write(",") }
            LossyJSONString.write(entry.key.bytes, into: &writer)
            writer.write(":")
            offset.writeQuoted(into: &writer)
        }
        writer.write("}")
    }

    private func writeOffsetsByPosition(into writer: inout ByteWriter) {
        writer.write("[")
        for (position, offset) in offsets.enumerated() {
            if position > 0 { writer.write(",") }
            if let offset { offset.writeQuoted(into: &writer) } else { writer.write("null") }
        }
        writer.write("]")
    }

    /// `bodyOfError` is `{"error":"…"}`.
    private mutating func addError(at position: Int, status: HTTPStatus, bodyOfError: [UInt8]) {
        let name = body.isListOfKeys ? body.entries[position].key : Array(String(position).utf8)
        if !errors.isEmpty { errors.append(UInt8(ascii: ",")) }
        errors += LossyJSONString.quoted(name)
        errors += ":{\"status\":\(status.rawValue),".utf8
        errors += bodyOfError.dropFirst()
    }
}
