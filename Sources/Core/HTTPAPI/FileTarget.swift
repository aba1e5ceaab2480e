public import Keyspace
import Safety
public import Wire

/// What a request below `/file/` asks for: its path, query, preconditions and range (RFC 9110 13, 14).
public struct FileTarget {
    public enum Verdict: Equatable {
        case whole, part(Range<Int>), notModified, preconditionFailed, rangeNotSatisfiable
    }

    /// Decoded, without `/file/` and a last slash.
    public let path: [UInt8]
    public let isFolder: Bool
    /// Why the request is malformed (400).
    public private(set) var refusal: ErrorText?
    public let ifMatch: [UInt8]?
    public let ifNoneMatch: [UInt8]?
    public private(set) var limit = Int.max
    public private(set) var after: [UInt8] = []
    public private(set) var ttlMs: Int64 = 0
    public private(set) var type: String?
    /// Where an upload resumes, and the length of its body; nil: it is chunked.
    public private(set) var offset = 0
    public private(set) var length: Int? = 0
    /// By their names in lower case.
    private var fields: [String: String] = [:]

    private static let fieldNames: [StaticString] = [
        "range", "if-range", "if-modified-since", "if-unmodified-since", "content-range",
    ]

    /// nil: the path is not below `/file/`, or has a broken escape.
    public init?(_ request: borrowing Request, scratch: ByteWriter) {
        var writer = scratch
        guard request.path.begins(with: "/file/"),
            PercentEncoding.decode(request.path, as: .path, into: &writer) != nil
        else { return nil }
        let rest = Array(writer.bytes(from: "/file/".utf8.count))
        isFolder = rest.isEmpty || rest.last == UInt8(ascii: "/")
        path = isFolder ? Array(rest.dropLast()) : rest
        ifMatch = request.copiedValue(of: .ifMatch)
        ifNoneMatch = request.copiedValue(of: .ifNoneMatch)
        var lines = request.fieldLines
        while let line = lines.next(in: request.span) {
            for name in Self.fieldNames where request.slice(line.name).equalsIgnoringCase(name) {
                fields["\(name)"] = String(decoding: request.slice(line.value))
            }
        }
        let writes = request.method == .put || request.method == .delete
        if [ifMatch, ifNoneMatch].contains(where: {
            $0 != nil && Self.matchesETag($0, version: 0, stamp: Stamp(rawValue: 0)) == nil
        }) {
            refusal = "If-Match and If-None-Match take an ETag from a reply, or *"
        } else if writes, fields["if-unmodified-since"] != nil {
            refusal = "A write takes If-Match, not a date, because clients can set a file's time"
        } else if request.method == .put {
            refusal = parseUploadFields(request)
        } else if !writes {
            refusal = parseListQuery(request, scratch: scratch)
        }
    }

    private mutating func parseUploadFields(_ request: borrowing Request) -> ErrorText? {
        switch TTL.find(in: request.queryItems, request.span) {
        case .absent: break
        case .duration(let milliseconds): ttlMs = milliseconds
        case .malformed: return .badTTL
        }
        switch unsafe request.head.pointee.body {
        case .none: break
        case .length(let count): length = Int(count)
        case .chunked: length = nil
        }
        if isFolder, length != 0 || ttlMs > 0 || ifMatch != nil {
            return "A path that ends in / makes a folder, which takes no body, ttl or If-Match"
        }
        if let given = request.value(of: .contentType), !given.isEmpty {
            guard given.count <= 255, given.allSatisfy({ (0x20..<0x7F).contains($0) }) else {
                return "A content type must be at most 255 ASCII characters"
            }
            type = String(decoding: given)
        }
        if request.value(of: .contentEncoding) != nil {
            return "A file is stored as it is sent: leave out Content-Encoding"
        }
        guard let range = fields["content-range"] else { return nil }
        let numbers = range.dropFirst("bytes ".count).split { $0 == "-" || $0 == "/" }.map(
            Self.parseNumber)
        guard range.hasPrefix("bytes "), numbers.count == 3, let first = numbers[0],
            let size = numbers[2],
            numbers[1] == size - 1, length == size - first
        else {
            return
                "Content-Range must be bytes FIRST-LAST/SIZE, and the body must run to the end of the file"
        }
        offset = first
        return nil
    }

    private mutating func parseListQuery(_ request: borrowing Request, scratch: ByteWriter)
        -> ErrorText?
    {
        switch ListQuery.parse(request.queryItems, in: request.span, scratch: scratch)
        {
        case .malformed(let message): return ErrorText(message)
        case .query(let query):
            if query.limit != ListQuery.unlimited { limit = query.limit }
            after = Array(query.after)
            return nil
        }
    }

    /// What a read of this file gets, in the order of RFC 9110 13.2.2. Several ranges, or a malformed
    /// one, get the whole file.
    public func evaluateConditions(size: Int, timeMs: Int64, version: UInt64, stamp: Stamp)
        -> Verdict
    {
        func isNewer(than name: String) -> Bool? {
            fields[name].flatMap(Self.epochSeconds).map { timeMs / 1000 > $0 }
        }
        let isUnchanged =
            Self.matchesETag(ifMatch, version: version, stamp: stamp, allowsWeak: false)
            ?? (isNewer(than: "if-unmodified-since") != true)
        guard isUnchanged else { return .preconditionFailed }
        if Self.matchesETag(ifNoneMatch, version: version, stamp: stamp)
            ?? (isNewer(than: "if-modified-since") == false)
        {
            return .notModified
        }
        if let known = fields["if-range"], known != Self.httpDate(epochMs: timeMs),
            known == "*"
                || Self.matchesETag(
                    Array(known.utf8), version: version, stamp: stamp, allowsWeak: false) != true
        {
            return .whole
        }
        guard let range = fields["range"], range.lowercased().hasPrefix("bytes=") else {
            return .whole
        }
        let ends = range.dropFirst("bytes=".count).split(
            separator: "-", omittingEmptySubsequences: false)
        guard ends.count == 2 else { return .whole }
        var part: (first: Int, last: Int)
        switch (Self.parseNumber(ends[0]), Self.parseNumber(ends[1])) {
        case (let first?, let last?) where first <= last: part = (first, last)
        case (let first?, nil) where ends[1].isEmpty: part = (first, size)
        case (nil, let count?) where ends[0].isEmpty: part = (max(0, size - count), size)
        default: return .whole
        }
        part.last = min(part.last, size - 1)
        return part.first < size ? .part(part.first..<part.last + 1) : .rangeNotSatisfiable
    }

    public static func httpDate(epochMs timeMs: Int64) -> String {
        let date = HTTPDate(epochSeconds: min(max(0, timeMs / 1000), lastSecond))
        let text = [UInt8](capacity: HTTPDate.byteCount) { $0.write(date) }
        return String(decoding: text, as: UTF8.self)
    }

    /// The end of the year 9999.
    private static let lastSecond: Int64 = 253_402_300_799

    /// Reads `Sun, 06 Nov 1994 08:49:37 GMT`. Years begin in March here, so leap days come last.
    private static func epochSeconds(httpDate date: String) -> Int64? {
        let tokens = date.split { $0 == " " || $0 == ":" }
        let months = "Mar Apr May Jun Jul Aug Sep Oct Nov Dec Jan Feb".split(separator: " ")
        guard tokens.count == 8, let month = months.firstIndex(of: tokens[2]),
            case let parts = [1, 3, 4, 5, 6].compactMap({ UInt16(tokens[$0]).map { Int($0) } }),
            parts.count == 5
        else { return nil }
        let year = parts[1] - (month >= 10 ? 1 : 0)
        let daysBeforeYear = 365 * year + year / 4 - year / 100 + year / 400
        let days = daysBeforeYear + (153 * month + 2) / 5 + parts[0] - 719_469
        return Int64(days * 86_400 + parts[2] * 3600 + parts[3] * 60 + parts[4])
    }

    private static func parseNumber(_ digits: Substring) -> Int? {
        guard !digits.isEmpty, digits.utf8.allSatisfy({ $0 &- 0x30 < 10 }) else { return nil }
        return min(Int(digits) ?? .max, 1 << 60)
    }

    private static func matchesETag(
        _ field: [UInt8]?, version: UInt64, stamp: Stamp, allowsWeak: Bool = true
    ) -> Bool? {
        guard let field else { return nil }
        return EntityTag.matches(
            field.bytes, version: version, stamp: stamp, allowsWeak: allowsWeak)
    }
}
