internal import Compression

/// The properties of a request that affect its reply. This is small, so it can be kept until the
/// reply is written.
struct ReplyShape: OptionSet {
    let rawValue: UInt8
    /// The reply to HEAD: the same head without a body.
    static let headOnly = ReplyShape(rawValue: 1 << 0)
    static let version10 = ReplyShape(rawValue: 1 << 1)
    /// The last reply on its connection.
    static let closes = ReplyShape(rawValue: 1 << 2)
    /// The request came from a web page, so the reply needs CORS fields.
    static let crossOrigin = ReplyShape(rawValue: 1 << 3)
    /// How the client wants a long reply compressed.
    static let gzip = ReplyShape(rawValue: 1 << 4)
    static let zstd = ReplyShape(rawValue: 1 << 5)
    /// The cluster has agreed on the request in its strong log.
    static let agreed = ReplyShape(rawValue: 1 << 6)
    /// The reply to a write in a cluster, which has an `X-Needletail-Token`.
    static let withToken = ReplyShape(rawValue: 1 << 7)

    var coding: ContentCoding {
        contains(.zstd) ? .zstd : contains(.gzip) ? .gzip : .identity
    }
}

extension ReplyShape {
    /// The compression that an Accept-Encoding field prefers.
    init(accepting field: UnsafeRawBufferPointer) {
        switch unsafe ContentCoding.preferred(by: field) {
        case .identity: self = []
        case .gzip: self = .gzip
        case .zstd: self = .zstd
        }
    }
}
