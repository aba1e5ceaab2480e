public import Keyspace
public import Safety

/// The rules for table names: 1 to 128 of `A-Za-z0-9._-`, not beginning with `.` or `_`, and not a
/// first path segment that the node uses itself.
///
/// These characters need no escapes in URLs, JSON, log lines and file names.
public enum TableName {
    @inlinable public static var bytesMax: Int { Tables.nameBytesMax }

    /// The table of the older API, `/key/{k}`, and of RESP's database 0.
    @inlinable public static var defaultName: StaticString { "default" }

    public enum Verdict: Equatable, Sendable, BitwiseCopyable {
        case valid, malformed, reserved
    }

    public static func validate(_ name: RawSpan) -> Verdict {
        guard name.count >= 1, name.count <= bytesMax, isValidFirstByte(name[0]) else {
            return .malformed
        }
        var tail: UInt64 = 0
        for index in 0..<name.count {
            let byte = name[index]
            guard isValidByte(byte) else { return .malformed }
            tail = tail &<< 8 | UInt64(byte)
        }
        return isReserved(name, tail: tail) ? .reserved : .valid
    }

    @inlinable @inline(__always)
    static func isValidFirstByte(_ byte: UInt8) -> Bool { byte != 0x2E && byte != 0x5F }

    /// The valid characters as 128 bits. A check costs a shift and touches no cache line of a
    /// table.
    @inlinable @inline(__always)
    static func isValidByte(_ byte: UInt8) -> Bool {
        let bits: UInt64 = byte < 64 ? 0x03FF_6000_0000_0000 : 0x07FF_FFFE_87FF_FFFE
        return byte < 128 && bits &>> UInt64(byte & 63) & 1 != 0
    }

    /// `tail` contains the name's last eight bytes, the last one lowest. The caller looks at each
    /// byte anyway, so this check takes only a few comparisons of integers.
    @inlinable @inline(__always)
    static func isReserved(_ name: RawSpan, tail: UInt64) -> Bool {
        if name.count <= 8 { return isReservedShortName(tail) }
        if name.count > 19 { return false }
        return isReservedLongName(name)
    }

    @inlinable @inline(__always)
    static func isReservedShortName(_ name: UInt64) -> Bool {
        name == packed("key") || name == packed("auth") || name == packed("signup")
            || name == packed("login") || name == packed("logout") || name == packed("token")
            || name == packed("apikeys") || name == packed("usage") || name == packed("v1")
            || name == packed("ws") || name == packed("client") || name == packed("health")
            || name == packed("ready") || name == packed("metrics") || name == packed("stats")
            || name == packed("admin") || name == packed("cluster") || name == packed("store")
            || name == packed("assets") || name == packed("docs") || name == packed("password")
            || name == packed("file") || name == packed("hooks") || name == packed("push-key")
    }

    @inline(never)
    @usableFromInline static func isReservedLongName(_ name: RawSpan) -> Bool {
        name.equals("subscribe") || name.equals("dashboard")
            || name.equals("membership") || name.equals("openapi.json")
            || name.equals("needletail.js") || name.equals("favicon.ico")
            || name.equals("robots.txt") || name.equals("needletail-inbox.js")
    }

    /// Up to eight bytes as one integer, the last one lowest; a constant at -O.
    @inlinable @inline(__always)
    static func packed(_ text: StaticString) -> UInt64 {
        var bits: UInt64 = 0
        for index in 0..<text.utf8CodeUnitCount {
            bits = unsafe bits &<< 8 | UInt64(text.utf8Start[index])
        }
        return bits
    }
}
