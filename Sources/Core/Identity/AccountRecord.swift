import Safety
import Wire

/// The stored form of an account: a flat JSON object, so that an operator can read it.
///
///     {"id":"…","name":"alice","password":"$scrypt$…","state":"active","created_at":1795236826592}
///
/// `password` is the encoded hash, which includes its cost parameters. An account created with an
/// e-mail address also has the field `email`.
extension Account {
    /// The longest input of `init(encoded:)`: far more than any account needs.
    public static let encodedBytesMax = 1024

    public var encoded: [UInt8] {
        JSONText([
            "id": id.text, "name": name.text, "email": email.map { JSONText(string: $0.text) },
            "password": JSONText(string: password.encoded), "state": state.text,
            "created_at": createdAtMs,
        ]).bytes
    }

    /// Reads an account. Returns nil if it is incomplete or has content unknown to this version.
    /// Ignoring that content could admit a user whom a later version has locked out.
    public init?(encoded: RawSpan) {
        guard encoded.byteCount <= Self.encodedBytesMax else { return nil }
        var id: Identifier?
        var name: UserName?
        var email: EMailAddress?
        var password: PasswordHash?
        var state: State?
        var createdAtMs: UInt64?
        var object = FlatObject(encoded)
        walk: while true {
            switch object.next() {
            case .malformed: return nil
            case .end: break walk
            case .field(let field, .number(let number)):
                guard encoded.extracting(field).equals("created_at") else { return nil }
                createdAtMs = number
            case .field(let field, .text(let text)):
                if encoded.extracting(field).equals("id") {
                    id = Identifier(encoded, text)
                } else if encoded.extracting(field).equals("name") {
                    name = UserName(encoded, text)
                } else if encoded.extracting(field).equals("email") {
                    email = EMailAddress(text.map { encoded[$0] })
                    if email == nil { return nil }
                } else if encoded.extracting(field).equals("password") {
                    password = PasswordHash(encoded: encoded.extracting(text))
                } else if encoded.extracting(field).equals("state") {
                    state = State.allCases.first { encoded.extracting(text).equals($0.text) }
                } else {
                    return nil
                }
            }
        }
        guard let id, let name, let password, let state, let createdAtMs else { return nil }
        self.init(
            id: id, name: name, email: email, password: password, state: state,
            createdAtMs: createdAtMs)
    }

    /// A disabled account in place of one that `init(encoded:)` refuses. The change that has made it
    /// unreadable may be a ban, so the user must not keep the former state. nil: it names no user.
    public init?(disablingUnreadable encoded: [UInt8]) {
        guard let object = JSONText(object: encoded),
            let id = object.string(forField: "id").flatMap({ Identifier($0.bytes) }),
            let name = object.string(forField: "name").flatMap({ UserName($0.bytes) })
        else { return nil }
        let isDeleted = object.string(forField: "state") == Array("deleted".utf8)
        let zeroes = [UInt8](repeating: 0, count: Digest.byteCount)
        self.init(
            id: id, name: name, password: PasswordHash(unmatchable: zeroes.bytes, cost: .standard),
            state: isDeleted ? .deleted : .inactive, createdAtMs: 0)
    }
}
