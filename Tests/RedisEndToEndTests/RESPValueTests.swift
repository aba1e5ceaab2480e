import TestClient
import Testing

@Suite("HyperLogLog") struct RESPValueTests {
    @Test(arguments: [1, 4])
    func `an estimate of millions takes twelve kilobytes, and estimates are joined`(
        _ shards: Int
    ) throws {
        let server = try NodeConfig(io: .uring, shards: shards).start()
        let redis = try RESPCaller(server)
        defer { withExtendedLifetime(server) {} }
        for page in 0..<6 {
            let visitors = (0..<2000).map { "visitor\(page * 1000 + $0)" }
            #expect(try redis.call(["PFADD", "page\(page)"] + visitors) == "1")
        }
        let pages = (0..<6).map { "page\($0)" }
        let all = Int(try redis.call(["PFCOUNT"] + pages)) ?? 0
        #expect((6700...7300).contains(all), "\(all)")
        #expect(try redis.call(["PFMERGE", "all"] + pages) == "OK")
        #expect(try redis.call("PFCOUNT", "all") == "\(all)")
        #expect(try redis.call("STRLEN", "all") == "12304")
        _ = try redis.call("SET", "text", "x")
        #expect(try redis.call("PFADD", "text", "a").hasPrefix("-WRONGTYPE"))
    }
}
