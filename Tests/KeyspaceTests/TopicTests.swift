import Safety
import TestBytes
import Testing

@testable import Keyspace

@Suite struct `Topics` {
    private let hashing = KeyHash(seed: 7)

    private func topic<T>(
        _ table: TableNumber, _ text: String, isKey: Bool, _ body: (Topic) -> T
    ) -> T {
        body(Topic(table, isKey: isKey, Array(text.utf8), hasher: hashing))
    }

    private func shards(
        _ index: borrowing InterestIndex, _ table: TableNumber, _ key: String
    ) -> [Int] {
        var set = Array(key.utf8).withUnsafeBytes {
            index.interestedShards(in: table, hash: hashing.hash(table, $0.bytes), key: $0.bytes)
                .shards
        }
        var found: [Int] = []
        while let shard = set.popFirst() { found.append(shard) }
        return found
    }

    private func subscribers(
        _ index: borrowing InterestIndex, _ table: TableNumber, _ key: String
    ) -> Int {
        Array(key.utf8).withUnsafeBytes {
            index.subscriberCount(in: table, hash: hashing.hash(table, $0.bytes), key: $0.bytes)
        }
    }

    @Test func `a change finds the shards that listen to its key, its prefixes and its table`() {
        var index = InterestIndex(hasher: hashing)
        #expect(shards(index, 1, "abc") == [])
        topic(1, "abc", isKey: true) { index.addSubscription($0, of: 0, after: 0) }
        topic(1, "ab", isKey: false) { index.addSubscription($0, of: 3, after: 0) }
        topic(1, "", isKey: false) { index.addSubscription($0, of: 127, after: 0) }
        topic(1, "abcd", isKey: false) { index.addSubscription($0, of: 64, after: 0) }
        topic(2, "ab", isKey: false) { index.addSubscription($0, of: 5, after: 0) }
        #expect(shards(index, 1, "abc") == [0, 3, 127])
        #expect(shards(index, 1, "abcd") == [3, 64, 127])
        #expect(shards(index, 1, "ab") == [3, 127])
        #expect(shards(index, 1, "x") == [127])
        #expect(shards(index, 2, "abc") == [5])
        #expect(shards(index, 2, "a") == [])
        #expect(shards(index, 900, "abc") == [])
        topic(1, "ab", isKey: true) { index.addSubscription($0, of: 9, after: 0) }
        #expect(shards(index, 1, "ab") == [3, 9, 127])
    }

    @Test func `a shard is told of a topic until its last subscription ends`() {
        var index = InterestIndex(hasher: hashing)
        for isKey in [true, false] {
            topic(1, "k", isKey: isKey) {
                index.addSubscription($0, of: 1, after: 0)
                index.addSubscription($0, of: 1, after: 0)
                index.addSubscription($0, of: 2, after: 0)
            }
        }
        #expect(subscribers(index, 1, "k") == 6)
        for isKey in [true, false] {
            topic(1, "k", isKey: isKey) {
                index.removeSubscription($0, of: 1, isLast: false, at: 0)
                index.removeSubscription($0, of: 2, isLast: true, at: 0)
            }
        }
        #expect(shards(index, 1, "k") == [1])
        for isKey in [true, false] {
            topic(1, "k", isKey: isKey) { index.removeSubscription($0, of: 1, isLast: true, at: 0) }
        }
        #expect(shards(index, 1, "k") == [])
        #expect(index.count == 0)
        // Nobody's topic is given up without harm.
        topic(1, "k", isKey: true) { index.removeSubscription($0, of: 1, isLast: true, at: 0) }
    }

    @Test func `changes are wanted until nobody is expected back`() {
        var index = InterestIndex(hasher: hashing)
        func interest(_ key: String) -> InterestIndex.Interest {
            Array(key.utf8).withUnsafeBytes {
                index.interestedShards(in: 1, hash: hashing.hash(1, $0.bytes), key: $0.bytes)
            }
        }
        func since(_ text: String, isKey: Bool = true) -> UInt64? {
            topic(1, text, isKey: isKey) { index.recordedAfterSeq(for: $0) }
        }
        topic(1, "k", isKey: true) { index.addSubscription($0, of: 0, after: 7) }
        #expect(interest("k").hasSubscribers && !interest("j").isWanted)
        #expect(since("k") == 7 && since("j") == nil && since("k", isKey: false) == nil)

        topic(1, "k", isKey: true) { index.removeSubscription($0, of: 0, isLast: true, at: 1000) }
        #expect(
            !interest("k").hasSubscribers && interest("k").isWanted && interest("k").shards.isEmpty)
        #expect(index.count == 0 && !index.isEmpty)
        // One who comes back can be told everything since the first came.
        topic(1, "k", isKey: true) { index.addSubscription($0, of: 0, after: 20) }
        #expect(since("k") == 7)
        // What a prefix covers is written down for all of its keys and longer prefixes.
        topic(1, "", isKey: false) { index.addSubscription($0, of: 0, after: 5) }
        #expect(since("k") == 5 && since("j") == 5 && since("j", isKey: false) == 5)
        topic(1, "", isKey: false) { index.removeSubscription($0, of: 0, isLast: true, at: 1001) }
        topic(1, "k", isKey: true) { index.removeSubscription($0, of: 0, isLast: true, at: 1002) }
        Array("k".utf8).withUnsafeBytes {
            index.markUnrecorded(in: 1, hash: hashing.hash(1, $0.bytes), key: $0.bytes, seq: 30)
        }
        #expect(since("k") == 30)

        index.dropAbandonedTopics(before: 1002, limit: 10)
        #expect(since("j") == nil && since("k") == 30)
        index.dropAbandonedTopics(before: 1003, limit: 10)
        #expect(index.isEmpty && !interest("k").isWanted)
    }

    @Test func `only so many topics wait for listeners to come back`() {
        var index = InterestIndex(hasher: hashing)
        for n in 0...InterestIndex.abandonedMax {
            topic(1, "\(n)", isKey: true) {
                index.addSubscription($0, of: 0, after: 0)
                index.removeSubscription($0, of: 0, isLast: true, at: 5)
            }
        }
        #expect(topic(1, "0", isKey: true) { index.recordedAfterSeq(for: $0) } == nil)
        #expect(topic(1, "1", isKey: true) { index.recordedAfterSeq(for: $0) } == 0)
    }

    @Test func `subscriptions are found by key and by every prefix, in order`() {
        var index = TopicIndex(hasher: hashing, subscriptionsMax: 10_000)
        var model: [(table: TableNumber, isKey: Bool, text: String, number: SubscriptionID)] = []
        var dice = SplitMix(state: 5)
        // Up to 24 bytes lie in the index itself, longer ones on the heap.
        let texts =
            ["", "a", "ab", "abc", "abcd", "b", "ba"]
            + [23, 24, 25, 1024].map { String(repeating: "x", count: $0) }
        for round in 0..<3_000 {
            if model.count < 40 || dice.next() % 2 == 0 {
                let table = TableNumber(dice.next() % 3)
                let isKey = dice.next() % 2 == 0
                let text = texts[Int(dice.next() % UInt64(texts.count))]
                if isKey && text.isEmpty { continue }
                let number = topic(table, text, isKey: isKey) {
                    index.subscribe(to: $0, streamNumber: 0)
                }
                model.append((table, isKey, text, number!))
            } else {
                let gone = model.remove(at: Int(dice.next() % UInt64(model.count)))
                let isLast = !model.contains {
                    $0.table == gone.table && $0.isKey == gone.isKey && $0.text == gone.text
                }
                let reportsLast = index.isOnlySubscription(gone.number)
                #expect(reportsLast == isLast)
                index.unsubscribe(gone.number)
            }
            guard round % 7 == 0 else { continue }
            for key in ["a", "abc", "abcde", "z", String(repeating: "x", count: 1024)] {
                let table = TableNumber(dice.next() % 3)
                let expected = model.filter {
                    $0.table == table && ($0.isKey ? $0.text == key : key.hasPrefix($0.text))
                }.map(\.number)
                #expect(recipients(index, table, key).sorted() == expected.sorted())
            }
        }
        for entry in model { index.unsubscribe(entry.number) }
        #expect(index.topicCount == 0 && index.subscriptionCount == 0)
    }

    private func recipients(
        _ index: borrowing TopicIndex, _ table: TableNumber, _ key: String
    ) -> [SubscriptionID] {
        let topics = key.withBytes {
            index.matchingTopics(in: table, hash: hashing.hash(table, $0), key: $0)
        }
        var found: [SubscriptionID] = []
        for topic in topics {
            var number = index.firstSubscription(ofTopic: topic)
            while number != .null {
                found.append(number)
                number = index[number].next
            }
        }
        return found
    }

    @Test func `there are no more subscriptions than there may be`() {
        var index = TopicIndex(hasher: hashing, subscriptionsMax: 3)
        let numbers = ["a", "b", "a", "c", "a"].map { text in
            topic(1, text, isKey: true) { index.subscribe(to: $0, streamNumber: 0) }
        }
        #expect(numbers.map { $0 != nil } == [true, true, true, false, false])
        index.unsubscribe(numbers[1]!)
        let again = topic(1, "c", isKey: true) { index.subscribe(to: $0, streamNumber: 0) }
        #expect(again != nil)
    }
}

@Suite struct `Recent changes` {
    private func append(
        _ recent: inout RecentChanges, _ text: String, position: CommitPosition = 0
    ) {
        let key = "k"
        let memory = recent.append(
            RecentChanges.Entry(
                .updated, stamp: Stamp(rawValue: 1), position: position, hash: 1, table: 1,
                owner: .anonymous, interest: ShardSet(), atNs: 0, keyCount: 1,
                textCount: text.utf8.count))
        memory.copyMemory(from: Array((key + text).utf8), byteCount: 1 + text.utf8.count)
    }

    private func texts(_ recent: borrowing RecentChanges, after seq: UInt64) -> [String]? {
        guard var cursor = recent.cursor(after: seq) else { return nil }
        var found: [String] = []
        while let look = recent.peek(at: &cursor) {
            #expect(String(decoding: look.key, as: UTF8.self) == "k")
            #expect(look.entry.seq == seq + UInt64(found.count) + 1)
            found.append(String(decoding: look.text, as: UTF8.self))
            recent.advance(&cursor, over: look)
        }
        return found
    }

    @Test func `what was missed is replayed from any change on`() {
        var recent = RecentChanges()
        #expect(texts(recent, after: 0) == [])
        #expect(texts(recent, after: 1) == nil)
        for n in 1...5 { append(&recent, "\(n)") }
        #expect(texts(recent, after: 0) == ["1", "2", "3", "4", "5"])
        #expect(texts(recent, after: 3) == ["4", "5"])
        #expect(texts(recent, after: 5) == [])
        #expect(texts(recent, after: 6) == nil)
    }

    @Test func `changes that nobody wants are counted, and nothing after a rest is replayed`() {
        var recent = RecentChanges()
        append(&recent, "1")
        for n in 2...9 { #expect(recent.countUnrecordedChange() == UInt64(n)) }
        var cursor = recent.cursor(after: 5)!
        let isNothing = recent.peek(at: &cursor) == nil
        #expect(isNothing)
        recent.removeAll()
        #expect(recent.cursor(after: 9) == nil)
        #expect(texts(recent, after: recent.lastSeq) == [])
        append(&recent, "last")
        #expect(texts(recent, after: recent.lastSeq - 1) == ["last"])
    }

    @Test func `the oldest go over the bound, but none that was not told`() {
        var recent = RecentChanges(bytesMax: 200 << 10)
        let long = String(repeating: "x", count: 1_000)
        var cursor = recent.end
        for _ in 0..<1_000 { append(&recent, long) }
        recent.trim(publishedThrough: 0)
        #expect(texts(recent, after: 0)?.count == 1_000)
        recent.trim(publishedThrough: 500)
        #expect(recent.forgottenSeq <= 500 && recent.forgottenSeq > 400)
        #expect(
            texts(recent, after: recent.forgottenSeq)?.count == Int(1_000 - recent.forgottenSeq))
        #expect(texts(recent, after: 0) == nil)
        let isThere = recent.contains(cursor)
        #expect(!isThere)
        recent.trim(publishedThrough: 1_000)
        #expect(recent.bytes <= 300 << 10)
        cursor = recent.end
        append(&recent, "last")
        let count = recent.peek(at: &cursor)?.text.count
        #expect(count == 4)
    }

    @Test func `one that is larger than the bound is there until it was told`() {
        var recent = RecentChanges(bytesMax: 100 << 10)
        append(&recent, "a")
        append(&recent, String(repeating: "x", count: 1 << 20))
        append(&recent, "b")
        recent.trim(publishedThrough: 0)
        #expect(texts(recent, after: 0)?.count == 3)
        recent.trim(publishedThrough: 3)
        #expect(recent.bytes < 200 << 10)
        #expect(texts(recent, after: 2) == ["b"])
        #expect(texts(recent, after: 1) == nil)
    }

    @Test func `what follows one that is larger than the bound begins where it was`() {
        var recent = RecentChanges(bytesMax: 100 << 10)
        var cursor = recent.end
        for round in 1...3 {
            append(&recent, String(repeating: "x", count: 1 << 20))
            while let look = recent.peek(at: &cursor) { recent.advance(&cursor, over: look) }
            recent.trim(publishedThrough: recent.lastSeq)
            let isThere = recent.contains(cursor)
            #expect(!isThere)
            cursor = recent.start
            let isNothing = recent.peek(at: &cursor) == nil
            #expect(isNothing)
            append(&recent, "next")
            let text = recent.peek(at: &cursor).map { String(decoding: $0.text, as: UTF8.self) }
            #expect(text == "next", "\(round)")
        }
    }
}
