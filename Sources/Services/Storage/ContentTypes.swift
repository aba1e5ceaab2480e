import Glibc
public import Keyspace
import Machine
import Safety

/// Maps content types to numbers, the same on every shard. Records in memory store the number. Data
/// that leaves the process contains the text.
///
/// A type gets its number on first use and keeps it for the life of the process. A text is never
/// moved, and its number is handed out only after the text was written. So texts are read without a
/// lock.
///
/// It is safe because each 16-bit number has an entry, and no text is ever freed.
@safe public final class ContentTypes: @unchecked Sendable {
    /// A record stores the number in 16 bits.
    @inlinable public static var countMax: Int { 1 << 16 }
    @inlinable public static var bytesMax: Int { 255 }

    /// The type of values that were written without one, including those from Redis clients.
    @inlinable public static var unknown: UInt16 { 0 }
    @inlinable public static var json: UInt16 { 1 }

    /// These types always have a number, even if clients use up all other numbers.
    private static let common: [StaticString] = [
        "application/octet-stream", "application/json", "application/x-www-form-urlencoded",
        "text/plain", "text/plain; charset=utf-8", "text/plain;charset=UTF-8", "text/html",
        "text/html; charset=utf-8", "text/css", "text/csv", "text/xml", "text/markdown",
        "text/javascript", "application/javascript", "application/json; charset=utf-8",
        "application/xml", "application/pdf", "application/zip", "application/gzip",
        "application/wasm", "application/msgpack", "application/cbor", "application/protobuf",
        "application/x-protobuf", "application/yaml", "image/png", "image/jpeg", "image/gif",
        "image/webp", "image/svg+xml", "image/avif", "audio/mpeg", "audio/ogg", "video/mp4",
        "video/webm", "font/woff2",
    ]

    /// New types per user.
    let allowance = Allowance(countMax: 256, supply: ContentTypes.countMax)
    private let names: Guarded<Names>
    private let texts: UnsafeMutablePointer<UnsafeRawBufferPointer>

    public init(seed: UInt64) {
        let memory = unsafe calloc(Self.countMax, MemoryLayout<UnsafeRawBufferPointer>.stride)
        unsafe invariant(memory != nil, "out of memory for content types")
        unsafe texts = memory!.bindMemory(to: UnsafeRawBufferPointer.self, capacity: Self.countMax)
        names = Guarded(Names(namesMax: Self.countMax, seed: seed))
        for text in Self.common {
            _ = findOrAddNumber(of: text.bytes)
        }
    }

    deinit { unsafe free(texts) }

    /// nil: the text is too long, or there are too many types.
    public func findOrAddNumber(of text: RawSpan, for caller: Caller = .admin) -> UInt16? {
        if text.isEmpty { return Self.unknown }
        guard text.count <= Self.bytesMax else { return nil }
        return names.withLock { names in
            guard names.number(of: text) != nil || allowance.acquire(for: caller) else {
                return nil
            }
            let before = names.count
            guard let number = names.intern(text) else { return nil }
            if names.count > before {
                let copy = UnsafeMutableRawBufferPointer.allocate(
                    byteCount: text.count, alignment: 1)
                unsafe copy.copyMemory(from: text.unsafeBuffer)
                unsafe texts[Int(number)] = UnsafeRawBufferPointer(copy)
            }
            return UInt16(number)
        }
    }

    /// The bytes stay valid until the process ends.
    @_lifetime(immortal)
    public func text(of number: UInt16) -> RawSpan {
        unsafe RawSpan(unsafeBuffer: texts[Int(number)])
    }

    /// The content type as journals and snapshots store it; empty if the type is unknown.
    @inline(__always)
    public func storedText(of record: Record) -> UnsafeRawBufferPointer {
        let number = unsafe record.contentType
        return unsafe number == Self.unknown
            ? UnsafeRawBufferPointer(start: nil, count: 0) : texts[Int(number)]
    }
}
