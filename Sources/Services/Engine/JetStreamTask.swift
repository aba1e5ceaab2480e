internal import Glibc
internal import Wire

/// A task made of several consecutive requests to the engine. It is safe to restart.
protocol JetStreamTask: Sendable {
    /// The request's name in JetStream's API, and its body.
    var nextRequest: (name: String, body: String) { get }
    mutating func handle(_ reply: JetStreamReply) -> JetStreamProgress
}

enum JetStreamProgress: Equatable {
    case inProgress
    case done
    case failed(String)
}

extension JetStreamReply {
    /// There are fewer servers than the copies that were asked for.
    var lacksServers: Bool { errorCode == 10005 || errorCode == 10074 }
}

enum StreamName {
    /// The streams of strong and of eventual writes.
    static let all = ["S", "E"]

    /// - Parameter prefix: the cluster's id and a dot; names of streams have no dots.
    static func qualified(_ name: String, prefix: String) -> String {
        "\(prefix.dropLast())_\(name)"
    }
}

/// Creates the two streams, or changes their replica count.
///
/// The engine never trims the streams by itself. If a subject lost its last message, every later
/// append would be refused, because it expects a sequence that the engine has forgotten.
struct ProvisionTask: JetStreamTask {
    private enum Step { case inspect, create, change }

    private var replicas: Int
    private let mayBeFewer: Bool
    private let prefix: String
    private var names = StreamName.all
    private var step = Step.inspect

    init(replicas: Int, mayBeFewer: Bool = false, prefix: String) {
        self.replicas = replicas
        self.mayBeFewer = mayBeFewer
        self.prefix = prefix
    }

    var nextRequest: (name: String, body: String) {
        let stream = StreamName.qualified(names[0], prefix: prefix)
        switch step {
        case .inspect: return ("STREAM.INFO.\(stream)", "")
        case .create: return ("STREAM.CREATE.\(stream)", configuration)
        case .change: return ("STREAM.UPDATE.\(stream)", configuration)
        }
    }

    private var configuration: String {
        Self.configuration(of: names[0], replicas: replicas, prefix: prefix)
    }

    static func configuration(of name: String, replicas: Int, prefix: String) -> String {
        let token = name.lowercased()
        // Only `S` is republished live. The changes in `E` are already sent live before they are
        // stored.
        let republish = JSONText(["src": "\(prefix)s.*", "dest": "\(prefix)r.{{wildcard(1)}}"])
        return JSONText([
            "name": StreamName.qualified(name, prefix: prefix), "subjects": ["\(prefix)\(token).*"],
            "num_replicas": replicas, "storage": "file", "retention": "limits", "discard": "old",
            "allow_direct": true, "republish": name == "S" ? republish : nil,
        ]).description
    }

    mutating func handle(_ reply: JetStreamReply) -> JetStreamProgress {
        switch step {
        case .inspect where reply.errorCode == JetStreamReply.streamNotFound: step = .create
        // The operator of shared engines may have chosen another replica count.
        case .inspect where reply.errorCode == 0 && reply.replicas != replicas && !mayBeFewer:
            step = .change
        case .create where mayBeFewer && replicas > 1 && reply.lacksServers: replicas -= 1
        default:
            guard reply.errorCode == 0 else { return .failed(reply.reason) }
            names.removeFirst()
            step = .inspect
        }
        return names.isEmpty ? .done : .inProgress
    }
}

/// Succeeds if an engine has an up-to-date copy of both streams.
///
/// An idle leader notices a new engine only at its next heartbeat, up to a second later. So a check
/// that fails ends with a request that changes nothing, but that the leader must replicate.
struct ReplicaCheck: JetStreamTask {
    let engineName: String
    let wantedReplicas: Int
    let prefix: String
    var names = StreamName.all
    /// The replicas of the stream that the engine lacks.
    var foundReplicas: Int?

    var nextRequest: (name: String, body: String) {
        let stream = StreamName.qualified(names[0], prefix: prefix)
        guard let replicas = foundReplicas else { return ("STREAM.INFO.\(stream)", "") }
        guard replicas >= wantedReplicas else {
            // For the leader of all engines. It refuses this once the stream has changed.
            return (
                "STREAM.CREATE.\(stream)",
                ProvisionTask.configuration(of: names[0], replicas: replicas, prefix: prefix)
            )
        }
        // For the stream's leader. No message has this subject.
        let body = JSONText(["filter": "\(prefix)\(names[0].lowercased()).none", "seq": 2])
        return ("STREAM.PURGE.\(stream)", body.description)
    }

    mutating func handle(_ reply: JetStreamReply) -> JetStreamProgress {
        guard foundReplicas == nil, reply.currentServers.contains(engineName) else {
            let isLast = foundReplicas != nil || reply.replicas == nil
            foundReplicas = reply.replicas
            return isLast
                ? .failed("\(engineName) has no current copy of \(names[0])") : .inProgress
        }
        names.removeFirst()
        return names.isEmpty ? .done : .inProgress
    }
}

/// Cuts old messages off `E`, and its oldest quarter when it has grown too large. A node that still
/// needs those messages asks a member for a copy.
struct TrimChainsTask: JetStreamTask {
    private enum Step { case inspect, firstKept, last, trim }

    private let prefix: String
    private let bytesMax: UInt64
    private let keptSinceS: Int
    private var step = Step.inspect
    private var subjects: [String] = []
    private var cut: UInt64 = 0

    init(bytesMax: UInt64, keptSinceS: Int, prefix: String) {
        self.keptSinceS = keptSinceS
        self.bytesMax = bytesMax
        self.prefix = prefix
    }

    private var stream: String { StreamName.qualified("E", prefix: prefix) }

    var nextRequest: (name: String, body: String) {
        let all = "\(prefix)e.*"
        let (name, body) =
            switch step {
            case .inspect: ("STREAM.INFO", JSONText(["subjects_filter": all]))
            case .firstKept:
                ("DIRECT.GET", JSONText(["start_time": keptSince, "next_by_subj": all]))
            case .last: ("DIRECT.GET", JSONText(["last_by_subj": subjects[0]]))
            case .trim: ("STREAM.PURGE", JSONText(["filter": subjects[0], "seq": cut]))
            }
        return ("\(name).\(stream)", body.description)
    }

    /// The time in the form of RFC 3339.
    private var keptSince: String {
        var seconds = keptSinceS
        var parts = unsafe tm()
        var text = [UInt8](repeating: 0, count: 32)
        unsafe gmtime_r(&seconds, &parts)
        let count = unsafe strftime(&text, 32, "%Y-%m-%dT%H:%M:%SZ", &parts)
        return String(decoding: text.prefix(count), as: UTF8.self)
    }

    /// The stream's first and last sequence, and the first one to keep.
    private var first: UInt64 = 0
    private var last: UInt64 = 0
    private var from: UInt64 = 0

    mutating func handle(_ reply: JetStreamReply) -> JetStreamProgress {
        guard reply.errorCode == 0 else { return .failed(reply.reason) }
        switch step {
        case .inspect:
            guard let state = reply.state else { return .done }
            subjects = state.subjects
            first = state.firstSequence
            last = state.lastSequence
            if state.bytes > bytesMax { from = first + (last - min(last, first)) / 4 }
            step = .firstKept
        case .firstKept:
            // Without a sequence, all messages are old.
            from = max(from, reply.sequence ?? last)
            guard from > first else { return .done }
            step = .last
        case .last:
            // Keep the last message of a subject, however old it is: it holds the subject's
            // sequence.
            cut = min(from, reply.sequence ?? 0)
            if cut > 1 { step = .trim } else { subjects.removeFirst() }
        case .trim:
            subjects.removeFirst()
            step = .last
        }
        return subjects.isEmpty ? .done : .inProgress
    }
}
