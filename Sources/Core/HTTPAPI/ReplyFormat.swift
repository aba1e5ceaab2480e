public import Compression

/// The properties of a request that affect its reply. This is small, so it can be kept until the
/// reply is written.
public struct ReplyFormat: OptionSet, Sendable, BitwiseCopyable {
    public let rawValue: UInt16

    @inlinable public init(rawValue: UInt16) { self.rawValue = rawValue }

    /// The reply to HEAD: the same head without a body.
    @inlinable public static var headOnly: ReplyFormat { ReplyFormat(rawValue: 1 << 0) }
    @inlinable public static var version10: ReplyFormat { ReplyFormat(rawValue: 1 << 1) }
    /// The last reply on its connection.
    @inlinable public static var closes: ReplyFormat { ReplyFormat(rawValue: 1 << 2) }
    /// The request came from a web page, so the reply needs CORS fields.
    @inlinable public static var crossOrigin: ReplyFormat { ReplyFormat(rawValue: 1 << 3) }
    /// How the client wants a long reply compressed.
    @inlinable static var gzip: ReplyFormat { ReplyFormat(rawValue: 1 << 4) }
    @inlinable public static var zstd: ReplyFormat { ReplyFormat(rawValue: 1 << 5) }
    /// The cluster has committed the request in its strong log.
    @inlinable public static var committed: ReplyFormat { ReplyFormat(rawValue: 1 << 6) }
    /// The reply to a write in a cluster, which has an `X-Needletail-Token`.
    @inlinable public static var withToken: ReplyFormat { ReplyFormat(rawValue: 1 << 7) }

    /// The id that `CrossOrigins` gives the request's origin.
    public var origin: UInt8 { UInt8(truncatingIfNeeded: rawValue >> 8) }

    /// For a request from a web page.
    public init(origin: UInt8) {
        self.init(rawValue: Self.crossOrigin.rawValue | UInt16(origin) << 8)
    }

    @inlinable
    public var coding: ContentCoding {
        contains(.zstd) ? .zstd : contains(.gzip) ? .gzip : .identity
    }
}

extension ReplyFormat {
    /// The compression that an Accept-Encoding field prefers.
    @inlinable
    public init(accepting field: RawSpan) {
        switch ContentCoding.preferred(acceptEncoding: field) {
        case .identity: self = []
        case .gzip: self = .gzip
        case .zstd: self = .zstd
        }
    }
}
