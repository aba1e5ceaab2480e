import Safety
import Wire

/// What a test says in text, handed over as bytes, and answers brought back as text: bytes that
/// are not UTF-8 are written as `\u{..}` of the same number.
public func bytes(_ text: String) -> [UInt8] { Array(text.utf8) }

public func text(_ bytes: UnsafeRawBufferPointer) -> String {
    let all = [UInt8](bytes)
    if let text = String(validating: all, as: UTF8.self) { return text }
    return String(String.UnicodeScalarView(all.map { Unicode.Scalar($0) }))
}

public func text(_ bytes: RawSpan) -> String { text(bytes.unsafeBuffer) }

/// Bytes in memory of exactly their length, so that a step past the end is seen by the sanitizer.
public func withExact<Reply>(_ bytes: [UInt8], _ body: (UnsafeRawBufferPointer) -> Reply)
    -> Reply
{
    let copy = UnsafeMutableRawBufferPointer.allocate(byteCount: bytes.count, alignment: 1)
    defer { copy.deallocate() }
    copy.copyBytes(from: bytes)
    return body(UnsafeRawBufferPointer(copy))
}

/// A buffer for a function to decode into, of exactly the size it asks for.
public func withScratch<Reply>(_ count: Int, _ body: (UnsafeMutablePointer<UInt8>) -> Reply)
    -> Reply
{
    let scratch = UnsafeMutablePointer<UInt8>.allocate(capacity: count)
    defer { scratch.deallocate() }
    return body(scratch)
}

/// What `body` writes; `capacity` is all it has.
public func written(_ capacity: Int = 8192, _ body: (inout ByteWriter) -> Void) -> String {
    withScratch(max(1, capacity)) { base in
        var writer = ByteWriter(base, capacity: capacity)
        body(&writer)
        return text(UnsafeRawBufferPointer(writer.written))
    }
}

/// A small generator with a seed, so that a failure comes again.
public struct SplitMix: RandomNumberGenerator {
    private var state: UInt64

    public init(state: UInt64) { self.state = state }

    public mutating func next() -> UInt64 {
        state &+= 0x9E37_79B9_7F4A_7C15
        var mixed = state
        mixed = (mixed ^ mixed >> 30) &* 0xBF58_476D_1CE4_E5B9
        mixed = (mixed ^ mixed >> 27) &* 0x94D0_49BB_1331_11EB
        return mixed ^ mixed >> 31
    }

    public mutating func below(_ bound: UInt64) -> UInt64 { next() % bound }

    public mutating func bytes(upTo count: Int, from alphabet: [UInt8]) -> [UInt8] {
        (0..<Int.random(in: 0...count, using: &self)).map { _ in
            alphabet.randomElement(using: &self) ?? 0
        }
    }
}
