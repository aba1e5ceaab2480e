/// The documentation of one API path and its operations.
public struct PathDescription: Sendable {
    public var path: String
    public var group: Group
    public var operations: [Operation]

    public enum Group: String, CaseIterable, Sendable {
        case records = "Records"
        case updates = "Live updates"
        case hooks = "Webhooks and Web Push"
        case tables = "Tables"
        case files = "Files"
        case service = "A space of your own"
        case accounts = "Accounts"
        case operations = "Operations"
        /// Routes that have only their declaration.
        case others = "Other routes"
    }
}

/// One method of a path.
public struct Operation: Sendable {
    public enum Access: Sendable {
        case anyone
        /// Everybody whom the table's `read` rule admits.
        case readers
        case signedIn
        /// The record's owner. A new record can be created by every signed-in user.
        case owner
        /// A backend, or the admin.
        case backend
        case admin
    }

    public var method: String
    /// The name that generated clients use.
    public var name: String
    public var title: String
    /// Sentences with `code` and [links](page.md).
    public var text: String
    public var access: Access
    public var parameters: [Parameter] = []
    public var body: Body?
    public var replies: [Reply]
    public var sample: Sample
}

public struct Parameter: Sendable {
    public enum Location: String, Sendable { case path, query, header }

    public var name: String
    public var location: Location
    public var text: String
    /// A schema, as JSON.
    public var schema: String
    public var isRequired = false
    /// The parameter may be repeated: `?key=a&key=b`.
    public var isRepeated = false
}

public struct Body: Sendable {
    public var text: String
    public var schema: String
    public var types = ["application/json"]
    public var isRequired = true
}

public struct Reply: Sendable {
    public var status: Int
    public var text: String
    /// A schema, as JSON; none where there is no body.
    public var schema: String?
    public var type = "application/json"
    public var headers: [(name: String, text: String)] = []
    /// A parameter makes the reply a stream of events instead.
    public var mayBeEvents = false
    /// The reply may have any other type too, as a stored file does.
    public var mayBeAnyType = false
}

/// An example call that was run, for display in each client's syntax.
public struct Sample: Sendable {
    public var path: String
    /// The call's payload: a record's value, a patch, or a whole body.
    public var body: String?
    /// More header fields, as `Name: value`.
    public var header: String?
    /// The node's reply, or the start of its stream.
    public var reply: String
    /// Hand-written code, for a call that can't be generated from the fields above.
    public var curl: String?
    public var javascript: String?
    public var python: String?

    public init(
        _ path: String, body: String? = nil, header: String? = nil, reply: String,
        curl: String? = nil, javascript: String? = nil, python: String? = nil
    ) {
        self.path = path
        self.body = body
        self.header = header
        self.reply = reply
        self.curl = curl
        self.javascript = javascript
        self.python = python
    }
}
