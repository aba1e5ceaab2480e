/// An account as it lies in the store: a flat JSON object, so that an operator can read it.
///
///     {"id":"…","name":"alice","password":"$scrypt$…","state":"active","created_at":1795236826592}
///
/// The password is the hash's own text, which says what it cost. Who has signed up with an e-mail address
/// has a member `email` too.
extension Account {
    /// What `init(encoded:)` looks at, at most: far more than any account takes.
    public static let encodedBytesMax = 1024

    public var encoded: [UInt8] {
        var output: [UInt8] = []
        output.append(ascii: #"{"id":""#)
        id.append(to: &output)
        output.append(ascii: #"","name":""#)
        name.append(to: &output)
        if let email {
            output.append(ascii: #"","email":""#)
            output += email.text
        }
        output.append(ascii: #"","password":""#)
        output.append(contentsOf: password.encoded)
        output.append(ascii: #"","state":""#)
        output.append(ascii: state.word)
        output.append(ascii: #"","created_at":"#)
        output.append(decimal: createdAtMs)
        output.append(ascii: "}")
        return output
    }

    /// Reads an account; nil where it is not whole, or says something this version doesn't know: an
    /// account read in part could let somebody in whom a later version keeps out.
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
            case .member(let member, .number(let number)):
                guard encoded.matches("created_at", at: member) else { return nil }
                createdAtMs = number
            case .member(let member, .text(let text)):
                if encoded.matches("id", at: member) {
                    id = Identifier(encoded, text)
                } else if encoded.matches("name", at: member) {
                    name = UserName(encoded, text)
                } else if encoded.matches("email", at: member) {
                    email = EMailAddress(text.map { encoded.byte($0) })
                    if email == nil { return nil }
                } else if encoded.matches("password", at: member) {
                    password = PasswordHash(encoded: encoded.extracting(text))
                } else if encoded.matches("state", at: member) {
                    state = State.allCases.first { encoded.matches($0.word, at: text) }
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
}
