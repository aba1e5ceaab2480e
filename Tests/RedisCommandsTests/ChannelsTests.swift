import Machine
import Keyspace
import Safety
import Testing

@testable import RedisCommands

@Suite struct `Channels and patterns` {
    private static let hashing = KeyHash(seed: 3)

    /// Connections that receive a channel's messages, and by which pattern.
    private func recipients(_ channels: borrowing Channels, _ channel: String) -> [String] {
        var found: [String] = []
        func add(_ first: Channels.SubscriptionID, _ label: String) {
            var next = first
            while next != .null {
                if let connection = channels.connection(of: next) {
                    found.append("\(connection)\(label)")
                }
                next = channels.subscription(after: next)
            }
        }
        channel.withBytes { bytes in
            add(channels.firstSubscription(of: bytes), "")
            var patterns: [Channels.NameID] = []
            channels.findCandidatePatterns(for: bytes, into: &patterns)
            for number in patterns {
                let pattern = String(decoding: channels.patternText(of: number), as: UTF8.self)
                add(channels.firstSubscription(ofPattern: number), " \(pattern)")
            }
        }
        return found.sorted()
    }

    private func subscribe(
        _ channels: inout Channels, _ subscriber: Channels.SubscriberID, _ name: String,
        isPattern: Bool = false
    ) -> Int? {
        name.withBytes { bytes in
            let cost = channels.subscriptionCost(
                for: subscriber, name: bytes, kind: isPattern ? .pattern : .channel)
            if cost != nil {
                channels.subscribe(subscriber, to: bytes, kind: isPattern ? .pattern : .channel)
            }
            return cost
        }
    }

    private func unsubscribe(
        _ channels: inout Channels, _ subscriber: Channels.SubscriberID, _ name: String,
        isPattern: Bool = false
    ) -> Int {
        name.withBytes {
            channels.unsubscribe(subscriber, from: $0, kind: isPattern ? .pattern : .channel)
        }
    }

    @Test func `a message finds its channel, and the patterns that begin as it does`() {
        var channels = Channels(hashing: Self.hashing)
        let one = channels.addSubscriber(1)
        let two = channels.addSubscriber(2)
        #expect(subscribe(&channels, one, "news") != nil)
        #expect(subscribe(&channels, one, "news") == nil)
        #expect(subscribe(&channels, two, "news") == Channels.subscriptionBytes + 4)
        let long = String(repeating: "x", count: 70)
        let patterns = channels.addSubscriber(3)
        for pattern in ["n*", "*", "news", "new?", "old*", "\\news", long + "*"] {
            #expect(subscribe(&channels, patterns, pattern, isPattern: true) != nil)
        }
        #expect(
            recipients(channels, "news") == [
                "1", "2", "3 *", "3 \\news", "3 n*", "3 new?", "3 news",
            ])
        #expect(recipients(channels, long + "y") == ["3 *", "3 \\news", "3 \(long)*"])
        #expect(recipients(channels, "") == ["3 *", "3 \\news"])
        #expect(channels.patternCount == 7)
        #expect(channels.firstName(of: one) == Array("news".utf8))
    }

    @Test func `subscriptions come and go in any order, and give back what they took`() {
        var channels = Channels(hashing: Self.hashing)
        let subscribers = (0..<8).map { channels.addSubscriber(UInt32($0)) }
        var model: Set<[Int]> = []
        var taken = 0
        var state: UInt64 = 9
        func roll(_ bound: Int) -> Int {
            state = state &* 6_364_136_223_846_793_005 &+ 1
            return Int(state >> 33) % bound
        }
        for _ in 0..<6_000 {
            let (who, name, isPattern) = (roll(8), roll(150), roll(2))
            let text = isPattern == 1 ? "p\(name % 7)*\(name)" : "c\(name)"
            if roll(2) == 0 {
                let cost = subscribe(&channels, subscribers[who], text, isPattern: isPattern == 1)
                #expect((cost != nil) == model.insert([who, name, isPattern]).inserted)
                taken += cost ?? 0
            } else {
                let freed = unsubscribe(
                    &channels, subscribers[who], text, isPattern: isPattern == 1)
                #expect((freed > 0) == (model.remove([who, name, isPattern]) != nil))
                taken -= freed
            }
        }
        for name in 0..<150 {
            let expected = model.filter { $0[1] == name && $0[2] == 0 }.map { "\($0[0])" }
            #expect(
                recipients(channels, "c\(name)").filter { !$0.contains(" ") } == expected.sorted())
        }
        let left = model.map { $0[2] == 1 ? "p\($0[1] % 7)*\($0[1])" : "c\($0[1])" }
        #expect(taken == left.count * Channels.subscriptionBytes + left.joined().count)
        for subscriber in subscribers { channels.detachSubscriber(subscriber) }
        #expect(recipients(channels, "c1").isEmpty)
        while channels.hasDetached { channels.purgeDetachedSubscriptions(limit: 10) }
        #expect(channels.isEmpty && channels.patternCount == 0)
    }
}
