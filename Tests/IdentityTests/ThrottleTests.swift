import Testing

@testable import Identity

private let seed = SipKey(low: 11, high: 22)

extension LoginThrottle {
    /// A wrong guess: nil when it was let in, or the seconds to wait.
    fileprivate mutating func guesses(
        _ user: String, from: String, at nowS: UInt64
    ) -> UInt64? {
        if let seconds = retryAfterS(for: name(user), from: address(from), nowNs: nowS * second) {
            return seconds
        }
        recordFailure(name(user), from: address(from), nowNs: nowS * second)
        return nil
    }

    fileprivate mutating func logsIn(_ user: String, from: String, at nowS: UInt64) -> Bool {
        guard retryAfterS(for: name(user), from: address(from), nowNs: nowS * second) == nil else {
            return false
        }
        recordSuccess(name(user), from: address(from), nowNs: nowS * second)
        return true
    }
}

@Suite("Login throttle") struct LoginThrottleTests {
    @Test func `ten wrong guesses at a user from an address, then one a minute`() {
        var throttle = LoginThrottle(seed: seed)
        for _ in 0..<10 { #expect(throttle.guesses("alice", from: "10.0.0.1", at: 1000) == nil) }
        #expect(throttle.guesses("alice", from: "10.0.0.1", at: 1000) == 60)
        #expect(throttle.guesses("alice", from: "10.0.0.1", at: 1059) == 1)
        #expect(throttle.guesses("bob", from: "10.0.0.1", at: 1059) == nil)
        #expect(throttle.guesses("alice", from: "10.0.0.1", at: 1060) == nil)
        #expect(throttle.guesses("alice", from: "10.0.0.1", at: 1060) == 60)
    }

    @Test func `waiting as long as told is always enough`() {
        var throttle = LoginThrottle(seed: seed)
        var nowS: UInt64 = 5
        for _ in 0..<1000 {
            if let wait = throttle.guesses("alice", from: "10.0.0.1", at: nowS) {
                nowS += wait
                #expect(throttle.guesses("alice", from: "10.0.0.1", at: nowS) == nil)
            }
        }
        #expect(nowS > 900 * 60)
    }

    /// For a week, and as fast as it may.
    @Test func `one address never shuts a user out at another`() {
        var throttle = LoginThrottle(seed: seed)
        for nowS in stride(from: UInt64(100), to: 7 * 86_400, by: 30) {
            while throttle.guesses("alice", from: "10.0.0.1", at: nowS) == nil {}
            let other = address("10.9.9.9")
            guard throttle.retryAfterS(for: name("alice"), from: other, nowNs: nowS * second) == nil
            else {
                Issue.record("shut out after \(nowS) s")
                return
            }
        }
    }

    @Test func `guesses from a thousand addresses are slowed, and the user gets in from home`() {
        var throttle = LoginThrottle(seed: seed)
        #expect(throttle.logsIn("alice", from: "192.0.2.7", at: 10) == true)
        var letIn = 0
        for nowS in UInt64(100)..<3700 {
            for guess in 0..<10 {
                let from = "10.0.\(Int(nowS) % 100).\(guess)"
                if throttle.guesses("alice", from: from, at: nowS) == nil { letIn += 1 }
            }
            if throttle.retryAfterS(
                for: name("alice"), from: address("192.0.2.7"), nowNs: nowS * second)
                != nil
            {
                Issue.record("shut out at home after \(nowS) s")
                return
            }
        }
        #expect(letIn <= 50 + 3600 / 20 + 1)
        _ = throttle.guesses("alice", from: "198.51.100.1", at: 3700)
        #expect(throttle.guesses("alice", from: "198.51.100.2", at: 3700) != nil)
        #expect(throttle.guesses("bob", from: "198.51.100.1", at: 3700) == nil)
    }

    @Test func `an address that sprays names runs dry itself and shuts nobody out`() {
        var throttle = LoginThrottle(seed: seed)
        var letIn = 0
        for number in 0..<100_000 {
            let nowS = 1000 + UInt64(number / 1000)
            if throttle.guesses("user\(number % 499)", from: "10.0.0.1", at: nowS) == nil {
                letIn += 1
            }
        }
        #expect(letIn <= 30 + 100 / 6 + 1)
        for number in 0..<499 {
            let from = "10.1.\(number / 250).\(number % 250)"
            #expect(throttle.logsIn("user\(number)", from: from, at: 1100) == true, "user\(number)")
        }
    }

    @Test func `behind a proxy that hides addresses, who was there before still gets in`() {
        var throttle = LoginThrottle(seed: seed)
        for number in 0..<100 {
            #expect(throttle.logsIn("user\(number)", from: "127.0.0.1", at: 10) == true)
        }
        for number in 0..<1000 {
            _ = throttle.guesses("nobody\(number)", from: "127.0.0.1", at: 20)
        }
        #expect(throttle.logsIn("newcomer", from: "127.0.0.1", at: 20) == false)
        for number in 0..<100 {
            #expect(throttle.logsIn("user\(number)", from: "127.0.0.1", at: 20) == true)
        }
    }

    @Test func `an IPv6 attacker's 2^64 addresses are one`() {
        var throttle = LoginThrottle(seed: seed)
        for number in 0..<10 {
            #expect(throttle.guesses("u", from: "2001:db8::\(number)", at: 9) == nil)
        }
        #expect(throttle.guesses("u", from: "2001:db8:0:0:ffff::1", at: 9) == 60)
        #expect(throttle.guesses("u", from: "2001:db8:0:1::1", at: 9) == nil)
    }

    @Test func `one's own right secret buys no guesses at others`() {
        var throttle = LoginThrottle(seed: seed)
        var guesses = 0
        for number in 0..<1000 {
            _ = throttle.logsIn("mallory", from: "10.0.0.1", at: 50)
            if throttle.guesses("u\(number)", from: "10.0.0.1", at: 50) == nil { guesses += 1 }
        }
        #expect(guesses == 30)
    }

    @Test func `where the user logs in all day, guessing has an end, too`() {
        var throttle = LoginThrottle(seed: seed)
        var guesses = 0
        for _ in 0..<1000 {
            _ = throttle.logsIn("alice", from: "192.0.2.7", at: 10)
            if throttle.guesses("alice", from: "192.0.2.7", at: 10) == nil { guesses += 1 }
        }
        #expect(guesses == 10)
    }

    @Test func `a table that overflows forgives, and never refuses a newcomer`() {
        var throttle = LoginThrottle(capacity: 64, seed: seed)
        for number in 0..<20_000 {
            let from = "10.\(number / 65_536).\(number / 256 % 256).\(number % 256)"
            #expect(throttle.guesses("user\(number)", from: from, at: 77) == nil)
        }
    }
}

@Suite("Rates") struct RateTests {
    @Test func `a rate out of all measure is none`() {
        #expect(RateLimit(count: 0, periodS: 60, burst: 1) == nil)
        #expect(RateLimit(count: 1, periodS: 0, burst: 1) == nil)
        #expect(RateLimit(count: 1, periodS: 60, burst: 0) == nil)
        #expect(RateLimit(count: 1_000_001, periodS: 1, burst: 1) == nil)
        #expect(RateLimit(count: 1_000_000, periodS: 86_400, burst: 1_000_000) != nil)
    }

    @Test func `lets a burst through, then the rate, and says how long`() {
        var buckets = RateBuckets(.standard, capacity: 64, seed: seed)
        let alice = RateSubject.user(identifier(1))
        for left in (0..<10).reversed() {
            let verdict = buckets.spend(for: alice, nowNs: 5 * second)
            #expect(verdict.allowed)
            #expect(verdict.remaining == UInt64(left))
            #expect(verdict.limit == 10)
        }
        let refused = buckets.spend(for: alice, nowNs: 5 * second)
        #expect(!refused.allowed)
        #expect(refused.retryAfterS == 1)
        #expect(refused.resetS == 6)
        #expect(buckets.spend(for: .user(identifier(2)), nowNs: 5 * second).allowed == true)
        #expect(buckets.spend(for: alice, nowNs: 5 * second + 600_000_000).allowed == true)
        #expect(buckets.spend(for: alice, nowNs: 5 * second + 600_000_000).allowed == false)
    }

    @Test func `over an hour exactly the rate is let through`() {
        var buckets = RateBuckets(.standard, capacity: 64, seed: seed)
        var allowed = 0
        for tick in 0..<UInt64(36_000) {
            if buckets.spend(for: .user(identifier(1)), nowNs: second + tick * second / 10).allowed
            {
                allowed += 1
            }
        }
        #expect(allowed == 10 + 5999)
    }

    @Test func `refusals cost nothing, so a stubborn client isn't shut out for good`() {
        var buckets = RateBuckets(.standard, capacity: 64, seed: seed)
        for _ in 0..<1000 { _ = buckets.spend(for: .user(identifier(1)), nowNs: second) }
        #expect(
            buckets.spend(for: .user(identifier(1)), nowNs: second + 600_000_000).allowed == true)
    }

    @Test func `a clock that went back locks nobody out for longer than a full bucket`() {
        var buckets = RateBuckets(.standard, capacity: 64, seed: seed)
        for _ in 0..<10 { _ = buckets.spend(for: .user(identifier(1)), nowNs: 1_000_000 * second) }
        #expect(buckets.spend(for: .user(identifier(1)), nowNs: second).retryAfterS <= 1)
    }

    @Test func `an address and a user of the same bits are two`() {
        var buckets = RateBuckets(
            RateLimit(count: 1, periodS: 60, burst: 1)!, capacity: 64, seed: seed)
        let bits = Identifier(high: 1, low: 0)
        #expect(buckets.spend(for: .user(bits), nowNs: second).allowed == true)
        #expect(
            buckets.spend(for: .address(IPAddress(high: 1, low: 0)), nowNs: second).allowed == true)
        #expect(
            buckets.spend(for: .address(IPAddress(high: 1, low: 9)), nowNs: second).allowed == false
        )
    }

    @Test func `in a crowded table whoever owes most stays`() {
        var buckets = RateBuckets(.standard, capacity: 8, seed: seed)
        for _ in 0..<20 { _ = buckets.spend(for: .user(identifier(0)), nowNs: second) }
        for other in 1..<UInt64(1000) {
            #expect(buckets.spend(for: .user(identifier(other)), nowNs: second).allowed == true)
        }
        #expect(buckets.spend(for: .user(identifier(0)), nowNs: second).allowed == false)
    }

    /// The reference implementation's vectors, key 00…0f: the empty message and eight bytes.
    @Test func `SipHash is the reference's`() {
        let key = SipKey(low: 0x0706_0504_0302_0100, high: 0x0f0e_0d0c_0b0a_0908)
        #expect(SipHash(key).finish(0) == 0x726f_db47_dd0e_0e31)
        var eight = SipHash(key)
        eight.mix(0x0706_0504_0302_0100)
        #expect(eight.finish(8 << 56) == 0x93f5_f579_9a93_2462)
        var fifteen = SipHash(key)
        fifteen.mix(0x0706_0504_0302_0100)
        #expect(fifteen.finish(0x0f0e_0d0c_0b0a_0908) == 0xa129_ca61_49be_45e5)
    }
}
