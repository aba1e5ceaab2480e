import Glibc
import Safety

// Searching and copying in bulk, at the speed of the C library. Each checks its bounds first.

extension RawSpan {
    /// Like `firstIndex(of:from:)`, but faster for long lines.
    @inline(__always)
    func search(for byte: UInt8, from start: Int = 0) -> Int? {
        unsafe extracting(droppingFirst: start).withUnsafeBytes { rest in
            guard let base = rest.baseAddress,
                let found = unsafe memchr(base, Int32(byte), rest.count)
            else { return nil }
            return unsafe start + base.distance(to: UnsafeRawPointer(found))
        }
    }
}

extension MutableSpan<UInt8> {
    @inline(__always) @_lifetime(self: copy self)
    mutating func write(_ source: RawSpan, at offset: Int) {
        guard !source.isEmpty else { return }
        invariant(offset >= 0 && source.count <= count - offset, "bytes are longer than their room")
        unsafe withUnsafeMutableBytes { buffer in
            _ = unsafe memcpy(
                buffer.baseAddress! + offset, source.unsafeBuffer.baseAddress!, source.count)
        }
    }
}

extension PagedArray<UInt8> {
    init(copying bytes: [UInt8]) {
        self = .zeroes(bytes.count)
        var span = mutableSpan
        span.write(bytes.bytes, at: 0)
    }

    var bytes: RawSpan {
        @inline(__always) @_lifetime(borrow self) borrowing get {
            let span = unsafe RawSpan(unsafeBuffer: .init(start: base, count: count))
            return unsafe _overrideLifetime(span, borrowing: self)
        }
    }

    var mutableSpan: MutableSpan<UInt8> {
        @inline(__always) @_lifetime(&self) mutating get {
            let start = unsafe base
            let span = unsafe MutableSpan(_unsafeStart: start, count: count)
            return unsafe _overrideLifetime(span, mutating: &self)
        }
    }
}
