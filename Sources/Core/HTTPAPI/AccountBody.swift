public import Identity
import Safety
import Wire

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

    /// The name and the secret of `POST /auth/{user}`, decoded one after the other into `scratch`.
    public static func parseLogin(
        _ request: borrowing Request, scratch: UnsafeMutablePointer<UInt8>,
        capacity scratchBytes: Int
    ) throws(RequestRefusal) -> (name: UnsafeRawBufferPointer, secret: UnsafeRawBufferPointer) {
        let user = request.path.extracting(droppingFirst: "/auth/".utf8.count)
        if let type = request.value(of: .contentType), !Request.isJSON(type) {
            throw RequestRefusal(status: .unsupportedMediaType, message: .notSentAsJSON)
        }
        var buffer = unsafe ByteWriter(scratch, capacity: scratchBytes)
        guard PercentEncoding.decode(user, as: .path, into: &buffer) != nil else {
            throw .badRequest(.badEscape)
        }
        let name = buffer.bytes()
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
        return unsafe (name.unsafeBuffer, buffer.bytes(from: name.count).unsafeBuffer)
    }

    /// `secret` and `new_secret`, decoded into `buffer`.
    public static func parseSecrets(
        in body: RawSpan, into buffer: UnsafeMutableRawBufferPointer
    ) -> (UnsafeRawBufferPointer, UnsafeRawBufferPointer)? {
        var members = JSONMembers(body)
        var current: Range<Int>?
        var new: Range<Int>?
        var writer = unsafe ByteWriter(over: buffer)
        while true {
            switch members.next() {
            case .invalid: return nil
            case .end:
                guard let current, let new else { return nil }
                let text = writer.bytes()
                return unsafe (
                    text.extracting(current).unsafeBuffer, text.extracting(new).unsafeBuffer
                )
            case .member(let member):
                let raw = body.extracting(member.value)
                let start = writer.count
                guard JSONKind(of: raw) == .string, raw.count <= secretTextBytesMax,
                    JSONString.writeDecoded(raw, bytesMax: writer.remaining, into: &writer),
                    (1...Secret.bytesMax).contains(writer.count - start)
                else { return nil }
                let range = start..<writer.count
                if member.isNamed("secret", in: body), current == nil {
                    current = range
                } else if member.isNamed("new_secret", in: body), new == nil {
                    new = range
                } else {
                    return nil
                }
            }
        }
    }

    /// The body of `POST /token/revoke`.
    public static func parseRevocation(_ body: [UInt8], nowS: UInt64) throws(RequestRefusal)
        -> Revocation
    {
        let object = JSONText(object: body, membersMax: 8)
        if let other = object?.names.first(where: { !["sub", "sid", "iss", "keep"].contains($0) }) {
            throw .badRequest(unknownFieldError(Array(other.utf8)))
        }
        guard let object, let (user, session) = Revocation.parseTarget(of: object) else {
            throw .badRequest(
                "The body must be JSON like {'sub':'alice'}. sub and sid must not be empty")
        }
        let keep = object["keep"]?.text ?? Array("30d".utf8)
        guard let keepMs = TTL.parse(keep.bytes) else {
            throw .badRequest("keep must be a duration such as 90d")
        }
        let untilS = nowS + 1 + UInt64(keepMs + 999) / 1000
        return Revocation(user: user, session: session, issuedUpToS: nowS, untilS: untilS)
    }

    /// JSON may escape each byte of a secret as six characters.
    static var secretTextBytesMax: Int { 6 * Secret.bytesMax + 2 }

    public static func errorText(for fault: KeyRequest.Fault) -> ErrorText {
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

    public static func errorText(for fault: SignupRequest.Fault, isSignup: Bool) -> ErrorText {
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
