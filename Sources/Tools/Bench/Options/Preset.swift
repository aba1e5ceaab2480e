/// The requests with which `push` measures another server, for `--peer`.
enum Preset: String, CaseIterable, Sendable {
    case nchan, ntfy, pushpin, centrifugo, mercure

    private struct Requests {
        let port: UInt16
        let subscribePath: String
        let publishPath: String
        var publishPort: UInt16?
        var contentType = "text/plain"
        var payload = "{value}"
    }

    /// The others follow their server's documentation, and we have never tried them.
    var wasRun: Bool { self == .nchan || self == .ntfy || self == .pushpin }

    /// Pushpin closes a connection after each write, and its queue for new ones holds only 50.
    private static let pushpinConnectionsMax = 32

    private var requests: Requests {
        switch self {
        case .nchan: Requests(port: 80, subscribePath: "/sub/{key}", publishPath: "/pub/{key}")
        case .ntfy: Requests(port: 80, subscribePath: "/{key}/sse", publishPath: "/{key}")
        case .pushpin:
            Requests(
                port: 7999, subscribePath: "/stream?channel={key}", publishPath: "/publish/",
                publishPort: 5561, contentType: "application/json",
                payload: #"{"items":[{"channel":"{key}","formats":"#
                    + #"{"http-stream":{"content":"data: {value}\n\n"}}}]}"#)
        case .centrifugo:
            // The query is {"subs":{"KEY":{}}}.
            Requests(
                port: 8000,
                subscribePath:
                    "/connection/uni_sse?cf_connect=%7B%22subs%22%3A%7B%22{key}%22%3A%7B%7D%7D%7D",
                publishPath: "/api/publish", contentType: "application/json",
                payload: #"{"channel":"{key}","data":{"value":"{value}"}}"#)
        case .mercure:
            Requests(
                port: 80, subscribePath: "/.well-known/mercure?match={key}",
                publishPath: "/.well-known/mercure",
                contentType: "application/x-www-form-urlencoded",
                payload: "topic={key}&data={value}")
        }
    }

    /// Sets what the command line has left open.
    func apply(to settings: inout Settings) {
        let requests = requests
        // Without this, a run under sudo would go to the Needletail service.
        settings.hasTarget = true
        if !settings.hasPort { settings.port = requests.port }
        settings.subscribePath = settings.subscribePath ?? requests.subscribePath
        if settings.publishPath == nil {
            settings.publishPath = requests.publishPath
            settings.publishPort = requests.publishPort
        }
        if !settings.given.contains("publish-method") { settings.publishMethod = "POST" }
        settings.payload = settings.payload ?? requests.payload
        settings.payloadType = requests.contentType
        if self == .pushpin { settings.connectionsMax = Self.pushpinConnectionsMax }
    }
}
