public import Keyspace
public import Safety
import Wire

/// The rules for table names: 1 to 128 of `A-Za-z0-9._-`, not beginning with `.` or `_`, and not a
/// first path segment that the node uses itself.
///
/// These characters need no escapes in URLs, JSON, log lines and file names.
public enum TableName {
    @inlinable public static var bytesMax: Int { Tables.nameBytesMax }

    /// The table of the older API, `/key/{k}`, and of RESP's database 0.
    @inlinable public static var defaultName: StaticString { "default" }

    public enum Verdict: Equatable, Sendable, BitwiseCopyable {
        case good, malformed, reserved
    }

    public static func judge(_ name: RawSpan) -> Verdict {
        guard name.count >= 1, name.count <= bytesMax, isFirst(name[0]) else {
            return .malformed
        }
        var tail: UInt64 = 0
        for index in 0..<name.count {
            let byte = name[index]
            guard allows(byte) else { return .malformed }
            tail = tail &<< 8 | UInt64(byte)
        }
        return isReserved(name, tail: tail) ? .reserved : .good
    }

    @inlinable @inline(__always)
    static func isFirst(_ byte: UInt8) -> Bool { byte != 0x2E && byte != 0x5F }

    /// The valid characters as 128 bits. A check costs a shift and touches no cache line of a
    /// table.
    @inlinable @inline(__always)
    static func allows(_ byte: UInt8) -> Bool {
        let bits: UInt64 = byte < 64 ? 0x03FF_6000_0000_0000 : 0x07FF_FFFE_87FF_FFFE
        return byte < 128 && bits &>> UInt64(byte & 63) & 1 != 0
    }

    /// `tail` contains the name's last eight bytes, the last one lowest. The caller looks at each
    /// byte anyway, so this check takes only a few comparisons of integers.
    @inlinable @inline(__always)
    static func isReserved(_ name: RawSpan, tail: UInt64) -> Bool {
        if name.count <= 8 { return isReservedWord(tail) }
        if name.count > 13 { return false }
        return isReservedAndLong(name)
    }

    @inlinable @inline(__always)
    static func isReservedWord(_ word: UInt64) -> Bool {
        word == packed("key") || word == packed("auth") || word == packed("signup")
            || word == packed("login") || word == packed("logout") || word == packed("token")
            || word == packed("apikeys") || word == packed("usage") || word == packed("v1")
            || word == packed("ws") || word == packed("client") || word == packed("health")
            || word == packed("ready") || word == packed("metrics") || word == packed("stats")
            || word == packed("admin") || word == packed("cluster") || word == packed("store")
            || word == packed("assets") || word == packed("docs") || word == packed("password")
            || word == packed("file") || word == packed("hooks") || word == packed("push-key")
    }

    @inline(never)
    @usableFromInline static func isReservedAndLong(_ name: RawSpan) -> Bool {
        name.equals("subscribe") || name.equals("dashboard")
            || name.equals("membership") || name.equals("openapi.json")
            || name.equals("needletail.js") || name.equals("favicon.ico")
            || name.equals("robots.txt")
    }

    /// Up to eight bytes as one integer, the last one lowest; a constant at -O.
    @inlinable @inline(__always)
    static func packed(_ text: StaticString) -> UInt64 {
        var word: UInt64 = 0
        for index in 0..<text.utf8CodeUnitCount {
            word = unsafe word &<< 8 | UInt64(text.utf8Start[index])
        }
        return word
    }
}
