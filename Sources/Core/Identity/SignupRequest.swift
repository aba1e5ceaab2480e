import Safety
import Wire

/// The body of a sign-up, or of a login with an e-mail address.
public struct SignupRequest: Sendable {
    public enum Fault: Error, Equatable, Sendable {
        case notAnObject
        case unknown([UInt8])
        case email, username, password
    }

    /// Applies to new passwords. A login may use a shorter one, set by `POST /auth/{user}`.
    public static let passwordCharactersMin = 8

    public let email: EMailAddress?
    public let name: UserName?
    public let password: [UInt8]

    /// `{"email":…,"username":…,"password":…}`
    public init(signingUp body: [UInt8]) throws(Fault) {
        let object = try Self.parseObject(body)
        guard let email = object.string(forField: "email").flatMap({ EMailAddress($0) }) else {
            throw .email
        }
        guard let name = object.string(forField: "username").flatMap({ UserName($0.bytes) }) else {
            throw .username
        }
        guard let password = object.string(forField: "password"),
            password.characterCount >= Self.passwordCharactersMin, password.count <= Secret.bytesMax
        else { throw .password }
        self.email = email
        self.name = name
        self.password = password
    }

    /// `{"email":…,"password":…}`. An account without an address uses `username` instead.
    public init(loggingIn body: [UInt8]) throws(Fault) {
        let object = try Self.parseObject(body)
        if object.hasField("email") {
            guard !object.hasField("username"),
                let email = object.string(forField: "email").flatMap({ EMailAddress($0) })
            else { throw .email }
            self.email = email
            name = nil
        } else {
            guard object.hasField("username") else { throw .email }
            guard let name = object.string(forField: "username").flatMap({ UserName($0.bytes) })
            else { throw .username }
            self.name = name
            email = nil
        }
        guard let password = object.string(forField: "password"),
            (1...Secret.bytesMax).contains(password.count)
        else { throw .password }
        self.password = password
    }

    private static func parseObject(_ body: [UInt8]) throws(Fault) -> JSONText {
        guard let object = JSONText(object: body, membersMax: 8) else { throw .notAnObject }
        let known = ["email", "username", "password"]
        if let other = object.names.first(where: { !known.contains($0) }) {
            throw .unknown(Array(other.utf8))
        }
        return object
    }

    /// The token of `{"refresh_token":"…"}`; nil for any other body.
    public static func refreshToken(in body: [UInt8]) -> [UInt8]? {
        guard let object = JSONText(object: body, membersMax: 8), object.names == ["refresh_token"]
        else {
            return nil
        }
        return object.string(forField: "refresh_token")
    }
}
