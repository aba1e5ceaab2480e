import Safety
internal import Wire

/// A stored API key: its metadata and its digest. The key itself is not stored.
///
///     {"id":"…","user":"…","owner":"alice","name":"siren","prefix":"ntl_Zm9vYmFy","hash":"…",
///      "scopes":["write"],"write":["alerts/*"],"created_at":1795236826592}
public struct StoredKey: Equatable, Sendable {
    /// The longest input of `init(encoded:)`. Two full topic lists need less.
    public static let encodedBytesMax = 1 << 20
    /// The total size of one key's topics. The lists of all keys are kept in memory.
    public static let topicBytesMax = 8192
    public static let nameCharactersMax = 100

    public let id: Identifier
    /// The user that the key acts as, and the owner name shown in that user's records.
    public let user: Identifier
    public let owner: UserName
    /// A free-text label that the user chose.
    public let name: [UInt8]
    /// The first characters of the key, to tell one's keys apart.
    public let prefix: [UInt8]
    public let digest: Digest
    public let scopes: Scopes
    /// If `read` and `write` are both nil, the key has no topic lists.
    public let read: TopicList?
    public let write: TopicList?
    /// 0: the key never expires.
    public let expiresAtMs: UInt64
    public let createdAtMs: UInt64
    /// When the key was last used, to the minute; 0 if never.
    public var lastUsedAtMs: UInt64 = 0

    public init(
        id: Identifier, user: Identifier, owner: UserName, name: [UInt8], key: [UInt8],
        scopes: Scopes, read: TopicList?, write: TopicList?, expiresAtMs: UInt64,
        createdAtMs: UInt64
    ) {
        let digest = APIKey.digest(of: key.bytes)
        invariant(digest != nil, "an API key that is none")
        self.id = id
        self.user = user
        self.owner = owner
        self.name = name
        prefix = Array(key.prefix(APIKey.displayPrefixCount))
        self.digest = digest!
        self.scopes = scopes
        self.read = read
        self.write = write
        self.expiresAtMs = expiresAtMs
        self.createdAtMs = createdAtMs
    }

    /// The topics of an admin's key open tables with the rule `granted`. The topics of any other
    /// key only restrict what its user may do.
    public var opensTopics: Bool { user == .admin }

    public func isInForce(atMs nowMs: UInt64) -> Bool { expiresAtMs == 0 || nowMs < expiresAtMs }

    // MARK: As text

    public var encoded: [UInt8] {
        var bytes: [UInt8] = []
        digest.append(to: &bytes)
        var hash: [UInt8] = []
        Base64.append(bytes.bytes, .urlSafe, to: &hash)
        let head = JSONText([
            "id": id.text, "user": user.text, "owner": owner.text, "hash": JSONText(string: hash),
        ])
        return head.addingFields(of: commonFields { $0 }).bytes
    }

    /// The JSON shown to the key's user. `secret` adds the key itself, which is shown only once.
    public func publicJSON(secret: [UInt8]? = nil) -> [UInt8] {
        let head = JSONText([
            "id": id.text, "key": secret.map { JSONText(string: $0) }, "is_active": true,
        ])
        return head.addingFields(of: commonFields { HTTPDate.rfc3339(epochMs: $0) }).bytes
    }

    private func commonFields(time: (UInt64) -> any JSONWritable) -> JSONText {
        let names = Self.scopeNames.filter { scopes.contains($0.0) }.map(\.1)
        return JSONText([
            "name": JSONText(string: name), "key_prefix": JSONText(string: prefix), "scopes": names,
            "read": read?.topics.map { JSONText(string: $0) },
            "write": write?.topics.map { JSONText(string: $0) },
            "expires_at": expiresAtMs == 0 ? JSONText.null : time(expiresAtMs),
            "created_at": time(createdAtMs),
            "last_used_at": lastUsedAtMs == 0 ? JSONText.null : time(lastUsedAtMs),
        ])
    }

    private static let scopeNames: [(Scopes, StaticString)] = [
        (.read, "read"), (.write, "write"), (.admin, "admin"), (.backend, "backend"),
    ]

    /// Reads a key. Returns nil if it is incomplete or has a field unknown to this version,
    /// because that field might restrict the key.
    public init?(encoded: [UInt8]) {
        let known = [
            "id", "user", "owner", "hash", "name", "key_prefix", "scopes", "read", "write",
            "expires_at", "created_at", "last_used_at",
        ]
        guard encoded.count <= Self.encodedBytesMax,
            let object = JSONText(object: encoded, membersMax: 16),
            object.names.allSatisfy({ known.contains($0) }),
            let id = object.string(forField: "id").flatMap({ Identifier($0.bytes) }),
            let user = object.string(forField: "user").flatMap({ Identifier($0.bytes) }),
            let owner = object.string(forField: "owner").flatMap({ UserName($0.bytes) }),
            let digest = object.base64URLDecoded("hash").flatMap({ Digest($0.bytes) }),
            let name = object.string(forField: "name"),
            let prefix = object.string(forField: "key_prefix"),
            let scopes = object["scopes"].flatMap({ Scopes(list: $0.bytes) }),
            let createdAtMs = object.seconds("created_at")
        else { return nil }
        read = object["read"].flatMap { TopicList(array: $0.bytes) }
        write = object["write"].flatMap { TopicList(array: $0.bytes) }
        guard (read != nil) == object.hasField("read"), (write != nil) == object.hasField("write")
        else {
            return nil
        }
        self.id = id
        self.user = user
        self.owner = owner
        self.name = name
        self.prefix = prefix
        self.digest = digest
        self.scopes = scopes
        expiresAtMs = object.seconds("expires_at") ?? 0
        self.createdAtMs = createdAtMs
        lastUsedAtMs = object.seconds("last_used_at") ?? 0
    }
}

extension Scopes {
    /// Reads a JSON array of scope names; nil for any other value or an unknown scope.
    public init?(list: [UInt8]) {
        guard let elements = JSONText(unchecked: list).elements else { return nil }
        self = []
        for element in elements {
            guard let name = element.string, let one = Scopes(name: name.bytes) else { return nil }
            insert(one)
        }
    }
}

extension TopicList {
    /// A JSON array of topics; nil for any other value, or if it has too many.
    public init?(array: [UInt8]) {
        guard let elements = JSONText(unchecked: array).elements else { return nil }
        self.init()
        for element in elements {
            guard let topic = element.string, add(topic.bytes) else {
                return nil
            }
        }
    }

    public var byteCount: Int { topics.reduce(0) { $0 + $1.count } }
}
