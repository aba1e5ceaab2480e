import Safety
import Wire

/// The claims we use from a token issued by an application's backend or its login service. Every
/// other claim is ignored (RFC 7519 section 4).
public struct ApplicationClaims: Equatable, Sendable {
    /// The token's issuer; empty if the claim is absent.
    public let issuer: [UInt8]
    public let subject: [UInt8]
    public let expiresAtS: UInt64
    public let notBeforeS: UInt64
    public let issuedAtS: UInt64?
    /// The claim `sid`, which names one device or login of the user.
    let sessionName: [UInt8]?
    public let audiences: [[UInt8]]
    /// The token has `"needletail":"admin"`. This counts only if our own secret signed the token.
    public internal(set) var isAdmin: Bool
    /// The same for `"needletail":"backend"`.
    public internal(set) var isBackend: Bool
    var isSignedWithOurSecret = false
    /// The topics that the token grants or is restricted to; nil if it has no lists. If it has only
    /// one list, the others count as empty.
    public let read: TopicList?
    public let write: TopicList?
    /// The inboxes whose entries it may mark.
    public let mark: TopicList?

    /// Throws if a claim that we use is missing or malformed. The whole token is then refused,
    /// because that claim might have restricted it.
    init(_ payload: [UInt8]) throws(TokenRefusal) {
        guard let object = JSONText(object: payload) else { throw .wrongClaims }
        guard let subject = object.nonEmptyName("sub") else { throw .wrongClaim(.sub) }
        guard let expiresAtS = object.seconds("exp") else { throw .wrongClaim(.exp) }
        if object.hasField("iss"), object.string(forField: "iss") == nil { throw .wrongClaim(.iss) }
        if object.hasField("nbf"), object.seconds("nbf") == nil { throw .wrongClaim(.nbf) }
        issuer = object.string(forField: "iss") ?? []
        self.subject = subject
        self.expiresAtS = expiresAtS
        notBeforeS = object.seconds("nbf") ?? 0
        // A time in milliseconds would be later than every revocation.
        issuedAtS = object.seconds("iat").flatMap { $0 < 100_000_000_000 ? $0 : nil }
        sessionName = object.nonEmptyName("sid")
        isAdmin = object.string(forField: "needletail") == Array("admin".utf8)
        isBackend = object.string(forField: "needletail") == Array("backend".utf8)
        if let audience = object["aud"] {
            if let one = audience.string {
                audiences = [one]
            } else if let list = audience.elements {
                let texts = list.compactMap(\.string)
                guard texts.count == list.count else { throw .wrongClaim(.aud) }
                audiences = texts
            } else {
                throw .wrongClaim(.aud)
            }
        } else {
            audiences = []
        }
        var lists = try TopicLists(object)
        if let details = object["authorization_details"] {
            guard lists.addTopics(fromAuthorizationDetails: details) else {
                throw .wrongClaim(.authorizationDetails)
            }
        }
        read = lists.read
        write = lists.write
        mark = lists.mark
    }

    /// The principal's permanent identifier, equal on every node: 128 bits of a hash of issuer and
    /// subject. A length prefix keeps the two fields unambiguous.
    public var identifier: Identifier { Self.userIdentifier(issuer: issuer, subject: subject) }

    /// Identifies the user's tokens with this `sid`. Without one, it equals `identifier`.
    public var session: Identifier { Self.sessionIdentifier(sessionName, of: identifier) }

    static func userIdentifier(issuer: [UInt8], subject: [UInt8]) -> Identifier {
        var text = Array("application ".utf8)
        text.append(decimal: UInt64(issuer.count))
        text.append(UInt8(ascii: " "))
        return identifier(hashing: text + issuer + subject)
    }

    static func sessionIdentifier(_ name: [UInt8]?, of user: Identifier) -> Identifier {
        name.map { identifier(hashing: Array("session \(user.text) ".utf8) + $0) } ?? user
    }

    private static func identifier(hashing text: [UInt8]) -> Identifier {
        let digest = Digest.sha256(text.bytes)
        var high: UInt64 = 0
        var low: UInt64 = 0
        for index in 0..<8 {
            high = high << 8 | UInt64(digest.bytes[index])
            low = low << 8 | UInt64(digest.bytes[index + 8])
        }
        return Identifier(high: high, low: low)
    }

    public static let nameBytesMax = 200

    /// `app:` and the subject: the principal's name in records, logs and folders. Everything but
    /// letters, digits and `._@|-` is percent-encoded. A long name is cut between two characters.
    public var name: [UInt8] { Self.userName(ofSubject: subject) }

    private static let namePrefix = Array("app:".utf8)

    /// Whether this is the name of an application's user, and not of an account.
    public static func isUserName(_ name: RawSpan) -> Bool { name.begins(with: namePrefix.bytes) }

    public static func userName(ofSubject subject: [UInt8]) -> [UInt8] {
        var output = namePrefix
        for byte in subject {
            let isPlain = byte.isAlphanumeric(or: "._@|-")
            guard output.count + (isPlain ? 1 : 3) <= Self.nameBytesMax else { break }
            if isPlain { output.append(byte) } else { output += byte.percentEncoded }
        }
        return output
    }
}

/// The topic lists of a token, from its own claims or from `authorization_details` (RFC 9396).
private struct TopicLists {
    var read: TopicList?
    var write: TopicList?
    let mark: TopicList?

    init(_ object: JSONText) throws(TokenRefusal) {
        guard let read = Self.parseList(object["read"]) else { throw .wrongClaim(.read) }
        guard let write = Self.parseList(object["write"]) else { throw .wrongClaim(.write) }
        guard let mark = Self.parseList(object["mark"]) else { throw .wrongClaim(.mark) }
        self.read = read
        self.write = write
        self.mark = mark
        fillMissingList()
    }

    /// Reads `authorization_details` as in Mercure 1.0: rows of `actions` and `topics`. Only rows
    /// of Mercure's type count. A malformed row invalidates the token, as Mercure requires.
    mutating func addTopics(fromAuthorizationDetails details: JSONText) -> Bool {
        guard let rows = details.elements else { return false }
        for row in rows {
            guard let row = JSONText(object: row.bytes), let type = row.string(forField: "type")
            else {
                return false
            }
            guard
                type == Array("mercure".utf8)
                    || type == Array("https://mercure.rocks/authorization-detail".utf8)
            else { continue }
            guard let actions = row["actions"]?.elements, !actions.isEmpty,
                let topics = row["topics"]?.elements, !topics.isEmpty
            else { return false }
            for action in actions {
                let name = action.string
                let reads = name == Array("subscribe".utf8)
                guard reads || name == Array("publish".utf8) else { return false }
                var list = (reads ? read : write) ?? TopicList()
                for topic in topics {
                    guard let matcher = JSONText(object: topic.bytes),
                        let text = matcher.string(forField: "match"),
                        // URL patterns do not apply to our topics.
                        matcher["match_type"].map(\.string) ?? Array("exact".utf8)
                            == Array("exact".utf8),
                        // An exact match must not become a prefix. A star alone is every topic.
                        text.count == 1 || text.last != UInt8(ascii: "*"),
                        list.add(text.bytes)
                    else { return false }
                }
                if reads { read = list } else { write = list }
            }
        }
        fillMissingList()
        return true
    }

    private mutating func fillMissingList() {
        if read != nil || write != nil || mark != nil {
            read = read ?? TopicList()
            write = write ?? TopicList()
        }
    }

    /// Returns `.some(nil)` if the field is absent, and nil if it is not a list of topics.
    private static func parseList(_ value: JSONText?) -> TopicList?? {
        guard let value else { return .some(nil) }
        guard let elements = value.elements else { return nil }
        var list = TopicList()
        for element in elements {
            guard let topic = element.string, list.add(topic.bytes) else {
                return nil
            }
        }
        return list
    }
}
