import Keyspace
import Machine
import Synchronization
import Wire

/// The options that a client gave to CLIENT TRACKING.
struct ClientTracking {
    enum Mode { case reads, optIn, optOut, broadcast }

    /// For all prefixes of a connection together.
    static let prefixBytesMax = 4096
    /// Memory for a prefix besides its bytes.
    static let prefixOwnBytes = 64

    var mode = Mode.reads
    var hasNoLoop = false
    /// The client is notified only of keys with one of these prefixes; empty: of all keys.
    var prefixes: [[UInt8]] = []
    /// Client memory that the prefixes take.
    var heldBytes: HeldBytes? = nil

    func wants(_ key: [UInt8]) -> Bool {
        prefixes.isEmpty || prefixes.contains { key.starts(with: $0) }
    }
}

/// Keys whose values changed in one turn of a shard.
struct InvalidatedKeys {
    struct Entry {
        let key: [UInt8]
        let table: TableNumber
        let owner: RecordOwner
    }

    /// Past this number, clients are told to forget everything.
    static let keysMax = 256

    private(set) var entries: [Entry] = []
    /// Clients must forget everything.
    private(set) var isAll = false

    var isEmpty: Bool { entries.isEmpty && !isAll }

    static let everything: InvalidatedKeys = {
        var all = InvalidatedKeys()
        all.isAll = true
        return all
    }()

    mutating func append(_ change: Change) {
        if isAll { return }
        if entries.count == Self.keysMax {
            isAll = true
            entries = []
        } else {
            unsafe entries.append(
                Entry(
                    key: Array(change.record.key), table: change.table,
                    owner: change.record.owner))
        }
    }
}

extension Message {
    /// Tells every other shard which keys have changed, while any client uses tracking.
    @safe struct Invalidated {
        var kind = Kind.invalidated
        /// An `InvalidatedBox`, retained for its receiver.
        var keys: UnsafeMutableRawPointer
    }
}

private final class InvalidatedBox: Sendable {
    let keys: InvalidatedKeys
    init(_ keys: InvalidatedKeys) { self.keys = keys }
}

/// CLIENT TRACKING: clients that cache what they read are notified when it changes.
///
/// A client that tracks is notified of every changed key that it may read, in any database and in
/// any tracking mode. A server may always invalidate more than a client has read, so the node does
/// not store who has read which key. Reads cost nothing, and memory is needed only for the changes
/// of one turn. The notification leaves at the end of the turn, after all replies made before the
/// change.
extension Shard {
    /// Checked at every write, so it must stay a single load.
    @inline(__always)
    var hasTrackers: Bool { unsafe state.pointee.trackers.load(ordering: .relaxed) != 0 }

    @inline(never)
    mutating func invalidate(_ change: Change) {
        let isDatabase = (0..<Int64(RESPDatabases.count)).contains {
            store.tables.number(ofDatabase: $0) == change.table
        }
        let resp = unsafe resp
        if isDatabase { unsafe resp.pointee.invalidated.append(change) }
    }

    /// An admin has changed who may read what. A client may have cached that a key does not exist
    /// because it could not read the record, so this shard's clients must forget everything.
    mutating func forgetTracked() {
        if hasTrackers { send(.everything) }
    }

    /// Notifies the clients of all shards of the keys that changed in this turn.
    mutating func sendInvalidations() {
        let resp = unsafe resp
        guard unsafe !resp.pointee.invalidated.isEmpty else { return }
        let keys = unsafe resp.pointee.invalidated
        unsafe resp.pointee.invalidated = InvalidatedKeys()
        let box = InvalidatedBox(keys)
        for shard in unsafe 0..<state.pointee.shardCount where shard != number {
            var message = unsafe Message.Invalidated(
                keys: Unmanaged.passRetained(box).toOpaque())
            unsafe withUnsafeBytes(of: &message) { unsafe postCopy($0, to: shard) }
        }
        send(keys)
    }

    mutating func receiveInvalidated(_ message: UnsafeRawBufferPointer) {
        let keys = unsafe message.load(as: Message.Invalidated.self).keys
        send(unsafe Unmanaged<InvalidatedBox>.fromOpaque(keys).takeRetainedValue().keys)
    }

    private mutating func send(_ invalidated: InvalidatedKeys) {
        let trackers = unsafe resp.pointee.trackers
        for index in trackers {
            // A RESP2 client could not tell the notification from a reply.
            guard let session = unsafe transport.line(index).resp,
                unsafe session.pointee.context.version == 3,
                let tracking = unsafe session.pointee.tracking
            else { continue }
            let asker = unsafe session.pointee.context.asker
            // A client that may not read a record must not learn that it changed.
            let keys = invalidated.entries.filter { entry in
                unsafe tracking.wants(entry.key)
                    && entry.key.withUnsafeBytes { key in
                        unsafe reading(entry.table, asker).covers(key, of: entry.owner)
                    }
            }
            guard invalidated.isAll || !keys.isEmpty else { continue }
            push(to: transport.line(index)) { out in
                out.push(2)
                out.bulk("invalidate")
                if invalidated.isAll { return out.null() }
                out.array(keys.count)
                for entry in keys { unsafe entry.key.withUnsafeBytes { unsafe out.bulk($0) } }
            }
        }
    }

    // MARK: Commands

    mutating func track(
        _ line: Line, _ session: UnsafeMutablePointer<RESPSession>, _ words: RESPWords,
        into out: inout RESPWriter
    ) {
        let isOn = unsafe words[2].isOption("on")
        guard unsafe isOn || words[2].isOption("off") else { return out.error(Self.syntaxError) }
        guard var options = tracking(words, into: &out) else { return }
        guard isOn else {
            unsafe stopTracking(line, session)
            return out.ok()
        }
        if let before = unsafe session.pointee.tracking {
            guard (before.mode == .broadcast) == (options.mode == .broadcast) else {
                return out.error(
                    "ERR You can't switch BCAST mode on/off before disabling tracking for this client, and then re-enabling it with a different mode."
                )
            }
        }
        let bytes = options.prefixes.reduce(0) { $0 + $1.count + ClientTracking.prefixOwnBytes }
        // The prefixes replace the earlier ones.
        let held = unsafe session.pointee.tracking?.heldBytes ?? HeldBytes(countedIn: state)
        let more = bytes - held.count
        if more > 0 {
            dropUnusedTexts(for: more)
            guard held.grow(by: more) else {
                callForRoom()
                return out.error(Self.outOfRoom)
            }
        } else {
            held.shrink(by: -more)
        }
        options.heldBytes = held
        if unsafe session.pointee.tracking == nil {
            let resp = unsafe resp
            unsafe resp.pointee.trackers.insert(line.number)
            unsafe state.pointee.trackers.add(1, ordering: .sequentiallyConsistent)
        }
        unsafe session.pointee.tracking = options
        out.ok()
    }

    mutating func stopTracking(_ line: Line, _ session: UnsafeMutablePointer<RESPSession>) {
        guard unsafe session.pointee.tracking != nil else { return }
        unsafe session.pointee.tracking = nil
        let resp = unsafe resp
        unsafe resp.pointee.trackers.remove(line.number)
        unsafe state.pointee.trackers.subtract(1, ordering: .relaxed)
    }

    /// Parses the options after ON or OFF. nil: they are invalid, and the error has been written.
    private mutating func tracking(
        _ words: RESPWords, into out: inout RESPWriter
    ) -> ClientTracking? {
        var tracking = ClientTracking()
        var modes: [ClientTracking.Mode] = []
        var place = 3
        while place < words.count {
            let word = unsafe words[place]
            place += 1
            if unsafe word.isOption("bcast") {
                modes.append(.broadcast)
            } else if unsafe word.isOption("optin") {
                modes.append(.optIn)
            } else if unsafe word.isOption("optout") {
                modes.append(.optOut)
            } else if unsafe word.isOption("noloop") {
                tracking.hasNoLoop = true
            } else if unsafe word.isOption("prefix"), place < words.count {
                unsafe tracking.prefixes.append(Array(words[place]))
                place += 1
            } else if unsafe word.isOption("redirect"), place < words.count {
                out.error(
                    "ERR REDIRECT is not supported: a RESP3 connection gets its own notifications")
                return nil
            } else {
                out.error(Self.syntaxError)
                return nil
            }
        }
        if modes.contains(.optIn), modes.contains(.optOut) {
            out.error("ERR You can't specify both OPTIN mode and OPTOUT mode")
            return nil
        }
        if modes.contains(.broadcast), modes.contains(where: { $0 != .broadcast }) {
            out.error("ERR OPTIN and OPTOUT are not compatible with BCAST")
            return nil
        }
        tracking.mode = modes.first ?? .reads
        guard tracking.mode == .broadcast || tracking.prefixes.isEmpty else {
            out.error("ERR PREFIX option requires BCAST mode to be enabled")
            return nil
        }
        guard
            tracking.prefixes.joined().count + tracking.prefixes.count
                <= ClientTracking.prefixBytesMax
        else {
            out.error("ERR The prefixes are too long")
            return nil
        }
        return tracking
    }

    /// CLIENT CACHING selects the reads that are tracked. It has no effect here: clients are
    /// notified of all changes anyway.
    mutating func cache(
        _ session: UnsafeMutablePointer<RESPSession>, _ words: RESPWords,
        into out: inout RESPWriter
    ) {
        let mode = unsafe session.pointee.tracking?.mode
        guard mode == .optIn || mode == .optOut else {
            return out.error(
                "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled"
            )
        }
        if unsafe words[2].isOption("yes") {
            if mode == .optIn { return out.ok() }
            out.error(
                "ERR CLIENT CACHING YES is only valid when tracking is enabled in OPTIN mode.")
        } else if unsafe words[2].isOption("no") {
            if mode == .optOut { return out.ok() }
            out.error(
                "ERR CLIENT CACHING NO is only valid when tracking is enabled in OPTOUT mode.")
        } else {
            out.error(Self.syntaxError)
        }
    }

    mutating func trackingInfo(
        _ session: UnsafeMutablePointer<RESPSession>, into out: inout RESPWriter
    ) {
        let tracking = unsafe session.pointee.tracking
        var flags: [String] = [tracking == nil ? "off" : "on"]
        switch tracking?.mode {
        case .broadcast: flags.append("bcast")
        case .optIn: flags.append("optin")
        case .optOut: flags.append("optout")
        case .reads, nil: break
        }
        if tracking?.hasNoLoop == true { flags.append("noloop") }
        out.map(3)
        out.bulk("flags")
        out.set(flags.count)
        for flag in flags { out.bulk(flag) }
        out.bulk("redirect")
        out.integer(tracking == nil ? -1 : 0)
        out.bulk("prefixes")
        let prefixes = tracking?.prefixes ?? []
        out.array(prefixes.count)
        for prefix in prefixes { unsafe prefix.withUnsafeBytes { unsafe out.bulk($0) } }
    }
}
