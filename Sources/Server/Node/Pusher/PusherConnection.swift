import Buffers
import Pools
import Pusher
import Safety
import Wire

/// A WebSocket that speaks Pusher's protocol.
final class PusherConnection: StreamTranslator {
    /// So much of a client's state is part of what every connection costs.
    private static let freeBytes = 384
    /// The frames of 64 short answers.
    static let unsentBytesMax = 16 << 10

    let connection: Connection
    var client: PusherClient
    /// Nothing more is sent or read. The Close follows when the present delivery is over.
    var isClosing = false
    /// The memory of the frames that were made for this client since its output was last empty.
    var unsentBytes = 0
    private var held: HeldBytes?

    init(_ connection: Connection, _ client: PusherClient) {
        self.connection = connection
        self.client = client
    }

    /// Counts the client's state as client memory. False: that, or its payer's share, is used up.
    func countMemory(_ reservation: () -> HeldBytes) -> Bool {
        let more = max(0, client.byteCount - Self.freeBytes) - (held?.count ?? 0)
        guard more > 0 else {
            if more < 0 { held?.shrink(by: -more) }
            return true
        }
        let memory = held ?? reservation()
        held = memory
        return memory.grow(by: more)
    }

    /// The next `countMemory` makes a new reservation.
    func releaseMemory() { held = nil }

    var sharingID: UInt64? { client.isSettled && !isClosing ? client.socket.rawValue : nil }

    func translate(_ text: [UInt8], of key: [UInt8]) -> (text: [UInt8], except: UInt64)? {
        PusherClient.translate(text, of: key).map { ($0.frame, $0.except?.rawValue ?? 0) }
    }

    func hear(_ text: [UInt8], of key: [UInt8], in shard: inout Shard) {
        shard.stepClient(self) { $0.hear(text, of: key) }
    }

    func isListening(to topic: [UInt8], isKey: Bool, in shard: inout Shard) {
        guard let key = ChannelKey(topic) else { return }
        shard.stepClient(self) { client in
            guard case .member(let channel, _) = key else {
                return client.isListening(to: .messages(key))
            }
            return client.isListening(to: .members(channel))
        }
    }

    func beginListing() { client.beginListing() }

    func miss(in shard: inout Shard) { shard.stepClient(self) { _ in [.close(.missedEvents)] } }
}

extension HTTPState {
    func pusherConnection(of connection: Connection) -> PusherConnection? {
        guard let session = connection.webSocket else { return nil }
        return sockets[session].translator as? PusherConnection
    }
}

extension WebSocketCode {
    /// The code that tells Pusher's SDKs when to come back.
    var forPusher: WebSocketCode {
        switch self {
        case .goingAway: WebSocketCode(rawValue: PusherClose.draining.code)
        case .tryAgainLater: WebSocketCode(rawValue: PusherClose.overCapacity.code)
        default: self
        }
    }
}
