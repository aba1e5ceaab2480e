import Safety
import Wire

/// A path with parameters: `/notes/{topic}` has one segment there, and `/files/{path...}` the rest of
/// the path, which may be empty.
public struct PathPattern: Sendable {
    private enum Segment: Equatable {
        case literal([UInt8])
        case parameter(String)
        case rest(String)
    }

    public let text: String
    private let segments: [Segment]

    public init(_ text: String) {
        self.text = text
        segments = text.split(separator: "/", omittingEmptySubsequences: false).dropFirst().map {
            guard $0.hasPrefix("{"), $0.hasSuffix("}") else { return .literal(Array($0.utf8)) }
            let name = String($0.dropFirst().dropLast())
            return name.hasSuffix("...") ? .rest(String(name.dropLast(3))) : .parameter(name)
        }
    }

    /// Whether a request can reach it. Below a table, only `log` is left to a feature.
    public var isWellFormed: Bool {
        let hasEarlyRest = segments.dropLast().contains {
            if case .rest = $0 { true } else { false }
        }
        return text.hasPrefix("/") && !hasEarlyRest
            && (firstLiteral != nil || text.hasPrefix("/{table}/log/"))
    }

    /// nil: it begins with a parameter.
    public var firstLiteral: [UInt8]? {
        if case .literal(let bytes) = segments.first { bytes } else { nil }
    }

    /// The same for all patterns that differ only in the names of their parameters.
    public var shape: String {
        text.split(separator: "/").map {
            $0.hasPrefix("{") ? $0.filter("{.}".contains) : String($0)
        }
        .joined(separator: "/")
    }

    public var parameterCount: Int {
        segments.count { if case .literal = $0 { false } else { true } }
    }

    /// The segments of a request's path, still percent-encoded. No pattern has as many as the limit, so
    /// the last one may contain slashes.
    public static func segments(of path: RawSpan) -> [ArraySlice<UInt8>] {
        Array(path).dropFirst().split(
            separator: UInt8(ascii: "/"), maxSplits: 32, omittingEmptySubsequences: false)
    }

    public func matches(_ path: [ArraySlice<UInt8>]) -> Bool {
        guard path.count >= segments.count else { return false }
        for (segment, given) in zip(segments, path) {
            switch segment {
            case .literal(let bytes):
                let isEscaped = given.contains(UInt8(ascii: "%"))
                guard isEscaped ? Self.decoded(given) == bytes : given == bytes[...] else {
                    return false
                }
            case .parameter: if given.isEmpty { return false }
            case .rest: return true
            }
        }
        return path.count == segments.count
    }

    /// The decoded parameters of a path that matches. nil: one has a broken escape, or is not UTF-8.
    public func parameters(in path: RawSpan) -> [String: String]? {
        let given = Self.segments(of: path)
        var found: [String: String] = [:]
        for (index, segment) in segments.enumerated() {
            let name: String
            var raw = given[index]
            switch segment {
            case .literal: continue
            case .parameter(let own): name = own
            case .rest(let own):
                name = own
                raw = ArraySlice(given[index...].joined(separator: "/".utf8))
            }
            guard let bytes = Self.decoded(raw), let text = String(validating: bytes, as: UTF8.self)
            else { return nil }
            found[name] = text
        }
        return found
    }

    private static func decoded(_ segment: ArraySlice<UInt8>) -> [UInt8]? {
        let raw = Array(segment)
        return PercentEncoding.decoded(raw.bytes, as: .path)
    }
}
