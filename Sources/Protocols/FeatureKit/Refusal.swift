import HTTPAPI
@_exported public import enum Wire.HTTPMethod
@_exported public import enum Wire.HTTPStatus

/// An error for one client. Throw it from any handler: `throw Refusal(.notFound, "No such note")`.
///
/// A call replies with its status and `{"error":message}`. The client learns nothing of another error,
/// which is logged and becomes a 500.
public struct Refusal: Error {
    /// 400 or higher.
    public let status: HTTPStatus
    let text: ErrorText

    /// A status that is no error becomes 500.
    public init(_ status: HTTPStatus, _ message: String) {
        self.init(status, text: ErrorText(message))
    }

    init(_ status: HTTPStatus, text: ErrorText) {
        self.status = status.rawValue >= 400 ? status : .internalServerError
        self.text = text
    }

    /// A sentence that says what is wrong.
    public var message: String { text.string }

    static var outOfMemory: Refusal {
        Refusal(.serviceUnavailable, "Clients have filled --client-memory")
    }
}
