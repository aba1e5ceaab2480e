import CMachine

/// A failed system call: its name, the error, and a remedy for the operator.
///
/// Only setup code throws it, never the data path, so it may carry strings. Printed, it is the one
/// line that a user reads before the process ends:
///
///     bind 127.0.0.1:6660: Address already in use; another process listens there: choose another
///     port or stop it
public struct SystemError: Error, Equatable, Sendable, CustomStringConvertible {
    /// The call with the operand that mattered, like `bind 127.0.0.1:6660`.
    public let call: String
    /// The value of `errno`; 0 if the hint is the whole cause.
    public let code: Int32
    /// The likely cause and its remedy; empty if none is known.
    public let hint: String

    public init(_ call: String, _ code: Int32, hint: String = "") {
        self.call = call
        self.code = code
        self.hint = hint
    }

    public var description: String {
        guard code != 0 else { return "\(call): \(hint)" }
        let reason = "\(call): \(SystemError.message(for: code))"
        return hint.isEmpty ? reason : "\(reason); \(hint)"
    }

    /// What the C library calls this error, in English whatever the locale, so that logs read alike
    /// everywhere.
    public static func message(for code: Int32) -> String {
        guard let text = unsafe machine_error_text(code) else { return "error \(code)" }
        return unsafe String(cString: text)
    }
}
