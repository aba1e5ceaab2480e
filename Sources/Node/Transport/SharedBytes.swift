import Compression
import Keyspace
import Machine
import Wire

/// Bytes that are made once and sent to any number of clients, on any shard.
///
/// A long value is copied out of the keyspace once, and the copy lives as long as a reply refers to
/// it. So a hundred clients that read one record of 8 MB make the node hold 8 MB. `ClientMemory`
/// counts the bytes until the last reference ends.
@safe final class SharedBytes: @unchecked Sendable {
    enum Form: UInt8 {
        case bytes
        /// The elements of a list, as they are stored. They are converted to RESP while the client
        /// reads them.
        case elements
    }

    let bytes: UnsafeRawBufferPointer
    var count: Int { unsafe bytes.count }
    let form: Form
    private let state: UnsafeMutablePointer<NodeState>

    /// Counts the bytes even if there is no room for them. Where a request can be refused, use `make`.
    init(
        _ count: Int, _ form: Form = .bytes, countedIn state: UnsafeMutablePointer<NodeState>,
        isCounted: Bool = false, _ write: (inout ByteWriter) -> Void
    ) {
        if !isCounted { unsafe state.pointee.clientMemory.hold(count) }
        let memory = UnsafeMutablePointer<UInt8>.allocate(capacity: max(count, 1))
        var writer = unsafe ByteWriter(memory, capacity: count)
        write(&writer)
        invariant(writer.count == count, "fewer shared bytes were written than announced")
        unsafe bytes = UnsafeRawBufferPointer(start: memory, count: count)
        self.form = form
        unsafe self.state = unsafe state
    }

    /// Takes over allocated bytes, and counts them even if there is no room.
    init(taking bytes: UnsafeRawBufferPointer, countedIn state: UnsafeMutablePointer<NodeState>) {
        unsafe state.pointee.clientMemory.hold(bytes.count)
        unsafe self.bytes = unsafe bytes
        form = .bytes
        unsafe self.state = unsafe state
    }

    /// Makes the bytes and counts them in `ClientMemory`. Nil: client memory is used up.
    static func make(
        _ count: Int, _ form: Form = .bytes, countedIn state: UnsafeMutablePointer<NodeState>,
        _ write: (inout ByteWriter) -> Void
    ) -> SharedBytes? {
        guard unsafe state.pointee.reserve(count) else { return nil }
        return unsafe SharedBytes(count, form, countedIn: state, isCounted: true, write)
    }

    deinit {
        unsafe bytes.deallocate()
        unsafe state.pointee.release(bytes.count)
    }

    // MARK: In messages and slabs, which hold plain data

    /// A retained reference. `taken` consumes it.
    var retained: UnsafeMutableRawPointer { unsafe Unmanaged.passRetained(self).toOpaque() }

    /// Takes over a reference.
    static func taken(_ reference: UnsafeMutableRawPointer) -> SharedBytes {
        unsafe Unmanaged<SharedBytes>.fromOpaque(reference).takeRetainedValue()
    }

    /// The object behind a reference, without consuming the reference.
    static func at(_ reference: UnsafeMutableRawPointer) -> SharedBytes {
        unsafe Unmanaged<SharedBytes>.fromOpaque(reference).takeUnretainedValue()
    }
}

/// A reservation in `ClientMemory` that is released with the last reference to this object. Use it
/// for memory that grows in steps and is freed all at once.
@safe final class HeldBytes {
    private(set) var count = 0
    private let state: UnsafeMutablePointer<NodeState>
    /// For an open transaction: whose share of `transactionShares` pays.
    private let holder: Holder?
    /// Whether the last `grow` was refused for that share.
    private(set) var isOverShare = false

    init(countedIn state: UnsafeMutablePointer<NodeState>, for holder: Holder? = nil) {
        unsafe self.state = unsafe state
        self.holder = holder
    }

    /// Reserves more bytes. False: client memory, or the holder's share, is used up.
    func grow(by bytes: Int, isNeeded: Bool = false) -> Bool {
        if let holder {
            let shares = unsafe state.pointee.transactionShares
            isOverShare = !shares.withLock { $0.take(bytes, for: holder.number) }
            if isOverShare { return false }
        }
        if unsafe !state.pointee.reserve(bytes) {
            guard isNeeded else {
                giveShare(bytes)
                return false
            }
            unsafe state.pointee.clientMemory.hold(bytes)
        }
        count += bytes
        return true
    }

    /// A part of the memory is freed before the rest.
    func shrink(by bytes: Int) {
        let freed = min(bytes, count)
        count -= freed
        unsafe state.pointee.release(freed)
        giveShare(freed)
    }

    private func giveShare(_ bytes: Int) {
        guard let holder else { return }
        let shares = unsafe state.pointee.transactionShares
        shares.withLock { $0.give(bytes, from: holder.number) }
    }

    deinit { if count > 0 { shrink(by: count) } }
}

/// A part of a reply: a range of shared bytes.
struct LongPart {
    let bytes: SharedBytes
    var range: Range<Int>
    /// The compression state of the reply, or nil; and whether this is the reply's last part.
    var coded: CodedReply? = nil
    var endsReply = false

    init(_ bytes: SharedBytes, _ range: Range<Int>? = nil) {
        self.bytes = bytes
        self.range = unsafe range ?? 0..<bytes.bytes.count
    }

    init(
        _ bytes: SharedBytes, _ range: Range<Int>? = nil, of coded: CodedReply,
        endsReply: Bool = false
    ) {
        self.init(bytes, range)
        self.coded = coded
        self.endsReply = endsReply
    }

    var raw: UnsafeRawBufferPointer { unsafe UnsafeRawBufferPointer(rebasing: bytes.bytes[range]) }
}

/// Text with long values in it, by reference: a reply that consists of several records.
struct LongText {
    struct Part {
        /// The offset in `text` at which the part is inserted.
        var at: Int
        let part: LongPart
    }

    private(set) var text: [UInt8] = []
    private(set) var parts: [Part] = []
    private(set) var count = 0

    init(_ text: [UInt8] = [], _ parts: [Part] = []) {
        self.text = text
        self.parts = parts
        count = parts.reduce(text.count) { $0 + $1.part.range.count }
    }

    mutating func append(_ byte: UInt8) {
        text.append(byte)
        count += 1
    }

    mutating func append(_ bytes: UnsafeRawBufferPointer) {
        unsafe text.append(contentsOf: bytes)
        count += bytes.count
    }

    mutating func append(_ part: LongPart) {
        parts.append(Part(at: text.count, part: part))
        count += part.range.count
    }

    /// Writes all of it, long values too.
    func write(into writer: inout ByteWriter) {
        unsafe text.withUnsafeBytes { bytes in
            var from = 0
            for one in parts {
                unsafe writer.write(UnsafeRawBufferPointer(rebasing: bytes[from..<one.at]))
                unsafe writer.write(one.part.raw)
                from = one.at
            }
            unsafe writer.write(UnsafeRawBufferPointer(rebasing: bytes[from...]))
        }
    }

    mutating func append(_ other: LongText) {
        for one in other.parts { parts.append(Part(at: text.count + one.at, part: one.part)) }
        text += other.text
        count += other.count
    }
}
