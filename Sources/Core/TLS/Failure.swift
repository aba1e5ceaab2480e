internal import COpenSSL

/// An error in the TLS configuration: one sentence, and a remedy.
public struct TLSFailure: Error, Equatable, CustomStringConvertible {
    public let what: String
    public let hint: String

    public var description: String { "\(what): \(hint)" }

    init(_ what: String, hint: String) {
        self.what = what
        self.hint = hint
        ERR_clear_error()
    }

    /// The oldest entry of OpenSSL's queue of errors: the cause, of which later entries are
    /// consequences.
    static var openSSLReason: String {
        let code = ERR_get_error()
        ERR_clear_error()
        guard code != 0, let text = unsafe ERR_reason_error_string(code) else {
            return "unknown reason"
        }
        return unsafe String(cString: text)
    }
}
