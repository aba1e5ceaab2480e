import Keyspace
import Testing

@testable import Hooks
@testable import Identity

private let dayMs: Int64 = 86_400_000

@Suite("Pushes and their services") struct PushTests {
    private let key = WebPush.Key(secret: Array(repeating: 7, count: 32))!

    /// The value of a header field of a push that is sent at the time 0.
    private func field(
        _ name: String, of content: Delivery.Content, log: String = "inbox/17",
        change: String = "1", expiresAtMs: Int64 = 0
    ) throws -> String {
        var hook = makeHook(isPush: true)
        hook.publicKey = key.point
        hook.secret = Array(repeating: 1, count: 16)
        let delivery = Delivery(
            hook, [], about: Subject(bytes(log)), change: change, content: content,
            expiresAtMs: expiresAtMs)
        let push = delivery.encryptedPush(
            sender: key, salt: hook.secret, authorization: [], atMs: 0)
        let line = try #require(push?.fields.first { $0.hasPrefix("\(name): ") })
        return String(line.dropFirst(name.count + 2))
    }

    @Test func `a push lives at least a second, and an entry's at most a day`() throws {
        #expect(try field("TTL", of: .record, expiresAtMs: 300) == "1")
        #expect(try field("TTL", of: .record, expiresAtMs: 2 * dayMs) == "172800")
        #expect(try field("TTL", of: .record, expiresAtMs: 99 * dayMs) == "2419200")
        #expect(try field("TTL", of: .entry(name: nil), expiresAtMs: 2 * dayMs) == "86400")
    }

    @Test func `only the entries of one log with one id share a topic`() throws {
        let likes = Delivery.Content.entry(name: bytes("likes"))
        #expect(try field("Topic", of: likes) == field("Topic", of: likes, change: "2"))
        let others = try [
            field("Topic", of: likes), field("Topic", of: likes, log: "inbox/18"),
            field("Topic", of: .entry(name: bytes("likesi")), log: "nbox/17"),
            field("Topic", of: .entry(name: nil)),
            field("Topic", of: .entry(name: nil), change: "2"),
            field("Topic", of: .record),
        ]
        #expect(Set(others).count == others.count)
    }

    @Test(arguments: [false, true])
    func `a hook keeps its urgency and its body`(_ isOnlyForUnread: Bool) {
        var hook = makeHook(isPush: true)
        hook.isOnlyForUnread = isOnlyForUnread
        hook.urgency = .veryLow
        #expect(Hook(encoded: hook.encoded) == hook)
        hook.urgency = .high
        hook.body = .event
        #expect(Hook(encoded: hook.encoded) == hook)
    }

    @Test func `a renewal is needless only within a day, and without any change`() {
        let old = makeHook(isPush: true)
        var same = old
        same.putMs = 0
        #expect(same.isNeedlessRenewal(of: old, atMs: old.putMs + dayMs - 1))
        #expect(!same.isNeedlessRenewal(of: old, atMs: old.putMs + dayMs))
        let changes: [(inout Hook) -> Void] = [
            { $0.creator.session = Identifier(high: 0, low: 1) }, { $0.creator.grants = [] },
            { $0.urgency = .low }, { $0.waitMs = 1 }, { $0.secret = [9] },
        ]
        for change in changes {
            var changed = same
            change(&changed)
            #expect(!changed.isNeedlessRenewal(of: old, atMs: old.putMs))
        }
        #expect(!makeHook().isNeedlessRenewal(of: makeHook(), atMs: 1))
    }

    @Test func `the last push of an earlier hook or subscription does not count`() {
        var hook = makeHook(isPush: true)
        let entry = LastPush.Entry(log: bytes("digest"), offset: offset(7))
        let last = LastPush(timeMs: 5, status: 403, reason: "BadJwtToken", finished: entry)
        let encoded = last.encoded(of: hook)
        #expect(LastPush(encoded: encoded, of: hook) == last)
        var moved = hook
        moved.url = bytes("https://b.example/")
        #expect(LastPush(encoded: encoded, of: moved) == nil)
        hook.createdMs += 1
        #expect(LastPush(encoded: encoded, of: hook) == nil)
    }

    @Test(
        arguments: [
            ("https://web.push.apple.com/a", .apple), ("https://FCM.googleapis.com/a", .google),
            ("https://wns2-par02p.notify.windows.com/w/?token=a", .microsoft),
            ("https://updates.push.services.mozilla.com/a", .mozilla),
            ("https://notpush.apple.com/", nil), ("https://web.push.apple.com.example/", nil),
        ] as [(String, PushService?)])
    func `a service is known by its host`(_ url: String, _ service: PushService?) throws {
        #expect(PushService(of: try #require(Destination(bytes(url)))) == service)
    }

    @Test func `a 4xx is a refusal, unless it ends the hook or asks for a pause`() {
        let others = (399...500).filter { !PushService.isRefusal(status: $0) }
        #expect(others == [399, 404, 408, 410, 429, 500])
        #expect(!PushService.isRefusal(status: 406, hasRetryAfter: true))
        #expect(PushService.isRefusal(status: 403, hasRetryAfter: true))
    }

    @Test(arguments: [
        (#"{"reason":"BadJwtToken"}"#, "BadJwtToken"),
        (#"{"code":413,"error":"Payload Too Large","message":"Too long"}"#, "Too long"),
        (" Token\u{1B} is\r\n expired\r\n", "Token is expired"),
        ("No /send/id:0123456789abcdefXYZ here", "No … here"),
        ("No /send/id%3A0123456789abcdefXYZ", "No …"), ("Bad ?token=Q+SECRETSECRETSECRET", "Bad …"),
        ("Ask push.example.organization", "Ask push.example.organization"),
        (String(repeating: "é", count: 250), String(repeating: "é", count: 200)),
    ])
    func `a reason is one short line, without the endpoint`(_ reply: String, _ reason: String) {
        let endpoint = bytes(
            "https://push.example.organization/send/id:0123456789abcdefXYZ?token=Q%2bSECRETSECRETSECRET"
        )
        #expect(PushService.reason(in: bytes(reply), from: endpoint) == reason)
    }

    @Test(arguments: [
        ("mailto:ops@example.com", true), ("https://example.com/contact", true),
        ("mailto:ops@localhost", false), ("https://localhost:8000", false),
        ("https://192.0.2.1", false), ("mailto:ops@printer.local", false),
        ("mailto: <ops@example.com>", false), ("mailto:ops", false),
    ])
    func `a contact needs a public domain`(_ contact: String, _ isGood: Bool) {
        #expect((PushService.fault(ofContact: contact) == nil) == isGood)
    }

    @Test func `a service refuses the node once it refuses most of at least ten users`() {
        var users = RefusedUsers()
        // The sample keeps the latest users, so each push has a time of its own.
        var nowMs: Int64 = 0
        func record(_ numbers: Range<UInt64>, isRefused: Bool) -> Bool {
            for number in numbers {
                nowMs += 1
                let user = Identifier(high: 1, low: number)
                users.record(isRefused: isRefused, for: user, atMs: nowMs)
            }
            return users.areMany(atMs: nowMs)
        }
        for _ in 0..<100 { #expect(!record(0..<9, isRefused: true)) }
        #expect(record(9..<10, isRefused: true))
        #expect(!users.areMany(atMs: nowMs + RefusedUsers.windowMs))
        #expect(!record(10..<20, isRefused: false))
        #expect(record(20..<1000, isRefused: true))
        #expect(!record(1000..<2000, isRefused: false))
    }
}
