public import Identity
import Safety
public import Wire

/// The bodies of the routes for accounts: flags and secrets, and why a body is refused.
public enum AccountBody {
    /// The value of the body's only member, `name`. nil: the body has another member, or the value
    /// is not a boolean.
    public static func parseFlag(named name: StaticString, in body: RawSpan) -> Bool? {
        var members = JSONMembers(body)
        var found: Bool?
        while true {
            switch members.next() {
            case .end: return found
            case .invalid: return nil
            case .member(let member):
                guard member.isNamed(name, in: body), found == nil else { return nil }
                let value = body.extracting(member.value)
                guard value.equals("true") || value.equals("false") else { return nil }
                found = value.equals("true")
            }
        }
    }

    /// Whether the request is `POST /auth/admin` with `{}` or without a body.
    public static func isAdminWithoutSecret(_ request: borrowing Request) -> Bool {
        guard request.path.equals("/auth/admin") else { return false }
        var members = JSONMembers(request.bodySpan)
        if case .end = members.next() { return true }
        return request.bodySpan.isEmpty
    }

    /// The name and the secret of `POST /auth/{user}`, decoded one after the other into `buffer`.
    public static func parseLogin(
        _ request: borrowing Request, into buffer: inout ByteWriter
    ) throws(RequestRefusal) -> (name: Range<Int>, secret: Range<Int>) {
        let user = request.path.extracting(droppingFirst: "/auth/".utf8.count)
        if let type = request.value(of: .contentType), !Request.isJSON(type) {
            throw RequestRefusal(status: .unsupportedMediaType, message: .notSentAsJSON)
        }
        guard PercentEncoding.decode(user, as: .path, into: &buffer) != nil else {
            throw .badRequest(.badEscape)
        }
        let nameEnd = buffer.count
        let raw: RawSpan
        switch BodyField.secret.find(in: request.bodySpan) {
        case .found(let range):
            raw = request.bodySpan.extracting(range)
        case .refused(let fault):
            throw .badRequest(BodyField.secret.errorText(for: fault, in: request.bodySpan))
        }
        guard JSONKind(of: raw) == .string else {
            throw .badRequest("The secret has to be a string")
        }

        guard raw.count <= secretTextBytesMax,
            JSONString.writeDecoded(raw, bytesMax: buffer.remaining, into: &buffer)
        else { throw .badRequest("A secret must be 1 to 1024 bytes") }
        return (0..<nameEnd, nameEnd..<buffer.count)
    }

    /// `secret` and `new_secret`, decoded into `writer`.
    public static func parseSecrets(
        in body: RawSpan, into writer: inout ByteWriter
    ) throws(RequestRefusal) -> (current: Range<Int>, new: Range<Int>) {
        let refusal = RequestRefusal.badRequest(
            "The body needs two fields, secret and new_secret, each a string of 1 to 1024 bytes")
        var members = JSONMembers(body)
        var current: Range<Int>?
        var new: Range<Int>?
        while true {
            switch members.next() {
            case .invalid: throw refusal
            case .end:
                guard let current, let new else { throw refusal }
                return (current, new)
            case .member(let member):
                let raw = body.extracting(member.value)
                let start = writer.count
                guard JSONKind(of: raw) == .string, raw.count <= secretTextBytesMax,
                    JSONString.writeDecoded(raw, bytesMax: writer.remaining, into: &writer),
                    (1...Secret.bytesMax).contains(writer.count - start)
                else { throw refusal }
                let range = start..<writer.count
                if member.isNamed("secret", in: body), current == nil {
                    current = range
                } else if member.isNamed("new_secret", in: body), new == nil {
                    new = range
                } else {
                    throw refusal
                }
            }
        }
    }

    /// The body of `POST /signup`, or of `POST /login`.
    public static func parseSignup(_ body: [UInt8], isLogin: Bool) throws(RequestRefusal)
        -> SignupRequest
    {
        do throws(SignupRequest.Fault) {
            return try isLogin ? SignupRequest(loggingIn: body) : SignupRequest(signingUp: body)
        } catch {
            throw .badRequest(errorText(for: error, isSignup: !isLogin))
        }
    }

    /// The body of `POST /apikeys`.
    public static func parseKeyRequest(_ body: [UInt8]) throws(RequestRefusal) -> KeyRequest {
        do { return try KeyRequest(body) } catch { throw .badRequest(errorText(for: error)) }
    }

    /// Overwrites a secret. The array must be the only reference to its bytes.
    public static func wipe(_ secret: inout [UInt8]) {
        unsafe secret.withUnsafeMutableBytes { bytes in
            if let start = bytes.baseAddress { unsafe Identity.wipe(start, count: bytes.count) }
        }
    }

    /// The body of `POST /token/revoke`.
    public static func parseRevocation(_ body: [UInt8]) throws(RequestRefusal) -> RevocationRequest
    {
        let object = JSONText(object: body, membersMax: 8)
        let fields = ["sub", "sid", "iss", "keep", "before"]
        if let other = object?.names.first(where: { !fields.contains($0) }) {
            throw .badRequest(unknownFieldError(Array(other.utf8)))
        }
        let keep = object?["keep"]?.text ?? Array("30d".utf8)
        guard let keepMs = TTL.parse(keep.bytes) else {
            throw .badRequest("keep must be a duration such as 90d")
        }
        guard let object,
            let request = RevocationRequest(object, keepS: UInt64(keepMs + 999) / 1000)
        else {
            throw .badRequest(
                "The body must be JSON like {'sub':'alice'}. sub and sid must not be empty, and before must be in Unix seconds"
            )
        }
        return request
    }

    /// JSON may escape each byte of a secret as six characters.
    static var secretTextBytesMax: Int { 6 * Secret.bytesMax + 2 }

    static func errorText(for fault: KeyRequest.Fault) -> ErrorText {
        switch fault {
        case .notAnObject: "The body must be JSON like {'name':'my program'}"
        case .unknown(let name): unknownFieldError(name)
        case .name: "name must be a string of 1 to 100 characters, without control characters"
        case .scopes: "scopes must be a list of read, write, backend and admin"
        case .expiry: "expires_in_days must be a whole number from 1 to 3650"
        case .topics:
            "read and write must be lists of topics such as alerts/*, at most 64 each and 8 KiB together"
        }
    }

    static func errorText(for fault: SignupRequest.Fault, isSignup: Bool) -> ErrorText {
        switch fault {
        case .notAnObject:
            return isSignup
                ? "The body must be JSON like {'email':…,'username':…,'password':…}"
                : "The body must be JSON like {'email':…,'password':…}"
        case .unknown(let name): return unknownFieldError(name)
        case .email: return "email must be an address such as ada@example.org"
        case .username:
            return
                "username must be 1 to 64 of A-Z, a-z, 0-9, dot, dash and underscore, and begin with a letter or digit"
        case .password:
            return isSignup
                ? "password must have at least 8 characters and at most 1024 bytes"
                : "password must be a string of 1 to 1024 bytes"
        }
    }

    private static func unknownFieldError(_ name: [UInt8]) -> ErrorText {
        "Unknown field \(ClientText(name.bytes))"
    }
}
