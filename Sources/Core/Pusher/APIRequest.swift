import COpenSSL
import Safety
public import Wire

/// Why a request of the HTTP API is refused.
public struct APIRefusal: Error, Equatable, Sendable {
    public let status: HTTPStatus
    public let message: String

    init(_ message: String, _ status: HTTPStatus = .badRequest) {
        self.status = status
        self.message = message
    }
}

/// The method, path and query of a request below `/apps/ID/`, whose signature is right.
public struct APIRequest {
    /// A signed request can be replayed for this long.
    static let ageMaxS: Int64 = 600
    /// An anonymous client's query is decoded and sorted before its signature is known.
    private static let parametersMax = 32

    let isPost: Bool
    /// The decoded segments after `/apps/ID/`.
    let segments: [[UInt8]]
    private var parameters: [String: [UInt8]] = [:]

    public static func isAppPath(_ path: some Sequence<UInt8>, of app: PusherApp) -> Bool {
        path.starts(with: Array("/apps/".utf8) + app.id + "/".utf8)
    }

    /// `target` is the path and the query, as they were sent.
    public init(
        _ method: HTTPMethod, target: [UInt8], for app: PusherApp, atMs nowMs: Int64
    ) throws(APIRefusal) {
        guard method == .get || method == .post else {
            throw APIRefusal("Pusher's API takes only GET and POST", .notFound)
        }
        isPost = method == .post
        let path = target.prefix { $0 != UInt8(ascii: "?") }
        segments = try path.split(separator: UInt8(ascii: "/"), omittingEmptySubsequences: false)
            .dropFirst(3).map { (segment) throws(APIRefusal) in
                try Self.percentDecoded(segment, as: .path)
            }
        let items = target.dropFirst(path.count + 1)
            .split(separator: UInt8(ascii: "&"), maxSplits: Self.parametersMax)
        for item in items {
            let name = item.prefix { $0 != UInt8(ascii: "=") }
            let text = try String(decoding: Self.percentDecoded(name, as: .query), as: UTF8.self)
            let value = try Self.percentDecoded(item.dropFirst(name.count + 1), as: .query)
            guard parameters.updateValue(value, forKey: text.lowercased()) == nil else {
                throw APIRefusal("The query has a parameter twice")
            }
        }
        try checkSignature(path: path, app: app)
        guard let sentS = self["auth_timestamp"].flatMap({ Int64($0) }),
            (nowMs / 1000 - Self.ageMaxS...nowMs / 1000 + Self.ageMaxS).contains(sentS)
        else {
            throw APIRefusal(
                "auth_timestamp must be within \(Self.ageMaxS) s of the node's time, which is \(nowMs / 1000)",
                .unauthorized)
        }
    }

    subscript(name: String) -> String? {
        parameters[name].map { String(decoding: $0, as: UTF8.self) }
    }

    /// The signature covers the body only through `body_md5`.
    func checkDigest(ofBody body: [UInt8]) throws(APIRefusal) {
        if body.isEmpty, parameters["body_md5"] == nil { return }
        var digest = [UInt8](repeating: 0, count: Int(EVP_MAX_MD_SIZE))
        var count: UInt32 = 0
        guard unsafe EVP_Digest(body, body.count, &digest, &count, EVP_md5(), nil) == 1 else {
            throw APIRefusal("The node's OpenSSL has no MD5", .notImplemented)
        }
        guard parameters["body_md5"] == PusherApp.hex(Array(digest.prefix(Int(count)))) else {
            throw APIRefusal("body_md5 must be the MD5 of the body", .unauthorized)
        }
    }

    private func checkSignature(path: ArraySlice<UInt8>, app: PusherApp) throws(APIRefusal) {
        guard parameters["auth_key"] == app.key else {
            throw APIRefusal("auth_key must be the node's PUSHER_APP_KEY", .unauthorized)
        }
        guard self["auth_version"] == "1.0" else {
            throw APIRefusal("auth_version must be 1.0", .unauthorized)
        }
        let query = parameters.filter { $0.key != "auth_signature" }.sorted { $0.key < $1.key }
            .map { Array("\($0.key)=".utf8) + $0.value }.joined(separator: "&".utf8)
        func isSigned(_ path: [UInt8]) -> Bool {
            var text = Array((isPost ? "POST\n" : "GET\n").utf8) + path
            text += "\n".utf8
            text += query
            return app.verify(signature: parameters["auth_signature"] ?? [], of: text)
        }
        // Some SDKs sign the path before their HTTP client encodes it.
        guard try [Array(path), Self.percentDecoded(path, as: .path)].contains(where: isSigned)
        else {
            throw APIRefusal(
                "Invalid signature: sign the method, the path and the sorted query with PUSHER_APP_SECRET",
                .unauthorized)
        }
    }

    private static func percentDecoded(_ text: ArraySlice<UInt8>, as part: PercentEncoding.Part)
        throws(APIRefusal)
        -> [UInt8]
    {
        let text = Array(text)
        guard let bytes = PercentEncoding.decoded(text.bytes, as: part) else {
            throw APIRefusal("A % must be followed by two hexadecimal digits")
        }
        return bytes
    }
}
