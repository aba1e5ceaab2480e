import Options
import Wire

@testable import Pusher

/// One connection. Each line is a message of the client, or with `!KEY EVENT` an event of the table.
/// In a message, `AUTH` stands for the signature of `presence-a` and its member `a`. Whatever comes,
/// the client gets only JSON, reaches no private channel without a signature, and gives all back.
@_cdecl("LLVMFuzzerTestOneInput")
func fuzzTarget(_ start: UnsafePointer<UInt8>, _ count: Int) -> CInt {
    var run = Run()
    for line in UnsafeBufferPointer(start: start, count: count).split(separator: 0x0A) {
        run.nowMs += 30
        if line.first == UInt8(ascii: "!") {
            let key = Array(line.dropFirst().prefix { $0 != 0x20 })
            let text = Array(line.dropFirst(key.count + 2))
            demand(
                ChannelKey(key).map { $0.bytes == key } ?? true, "another key when written again")
            if let shared = PusherClient.translateEvent(text, of: key) {
                run.execute([.send(shared.frame)])
            }
            run.execute(run.client.receiveEvent(text, of: key))
        } else {
            let message = Array(line).replacing(Array("AUTH".utf8), with: auth)
            run.execute(run.client.receive(message, at: run.nowMs))
        }
    }
    while !run.client.subscriptions.isEmpty { run.execute(run.client.leaveChannel(at: 0)) }
    demand(run.topics.isEmpty && run.holds.isEmpty, "a topic or a hold is left")
    demand(run.client.byteCount == 0 && run.client.rosters.all.isEmpty, "memory is left")
    return 0
}

let app: PusherApp = {
    var configuration = Configuration()
    (configuration.pusherAppID, configuration.pusherAppKey) = ("1", "key")
    configuration.pusherAppSecret = Secret("secret")
    configuration.pusherWebhookURL = Secret("http://host")
    configuration.pusherClientEvents = true
    return PusherApp(configuration)!
}()

let auth = Array("key:".utf8) + app.signature(of: Array(#"0.1:presence-a:{"user_id":"a"}"#.utf8))

struct Run {
    var client = PusherClient(app, socket: SocketID(rawValue: 1), network: 1, rosters: Rosters())
    var topics: [PusherClient.Topic] = []
    var holds: [ChannelKey] = []
    var nowMs: UInt64 = 0

    mutating func execute(_ actions: [PusherClient.Action]) {
        for action in actions {
            switch action {
            case .send(let text):
                demand(JSONText.field("event", of: text)?.string != nil, "a frame is no event")
            case .listen(let topic):
                if case .messages(let key) = topic {
                    guard case .events(let channel) = key else { fatalError("a forged sign-in") }
                    let isSigned = channel.bytes == Array("presence-a".utf8)
                    demand(channel.kind == .open || isSigned, "a forged subscription")
                }
                demand(!topics.contains(topic), "a topic twice")
                topics.append(topic)
                execute(client.didStartListening(to: topic))
            case .stopListening(let topic): topics.removeAll { $0 == topic }
            case .hold(let key, _, _):
                holds.append(key)
                execute(client.didHoldPresence(key, isRefused: false))
            case .release(let key): holds.removeAll { $0 == key }
            case .readCache(let channel): execute(client.didReadCache(channel, record: nil))
            case .publish(let channel, let event):
                demand(channel.kind == .presence, "a client event without a signature")
                let read = JSONText(parsing: event.value).map(ChannelEvent.init)
                demand(read?.socket == client.socket && read?.user == event.user, "a forged sender")
            case .notify, .recordRefusal, .close: break
            }
        }
    }
}

func demand(_ holds: Bool, _ what: String) {
    if !holds { fatalError(what) }
}
