import Engine
import Testing

@Suite("Keys of a cluster") struct KeyTests {
    private static let ours = ClusterKeys(secret: "a secret of a cluster")
    private static let others = ClusterKeys(secret: "a secret of a clusteR")

    @Test func `nodes with the same secret have the same keys`() {
        let again = ClusterKeys(secret: "a secret of a cluster")
        #expect(again.routePassword == Self.ours.routePassword)
        #expect(again.authorityPEM == Self.ours.authorityPEM)
        let all = [
            Self.ours.routePassword, Self.ours.accountPassword, Self.ours.systemPassword,
            Self.others.routePassword, Self.others.accountPassword, Self.others.systemPassword,
        ]
        #expect(Set(all).count == all.count)
    }

    @Test(arguments: [0, 1, 16, 1000])
    func `a sealed message opens for its purpose and with its secret`(_ count: Int) {
        let message = [UInt8](repeating: 7, count: count)
        let sealed = Self.ours.seal(message, for: "join 5")
        #expect(Self.ours.open(sealed, for: "join 5") == message)
        #expect(Self.ours.open(sealed, for: "join 6") == nil)
        #expect(Self.others.open(sealed, for: "join 5") == nil)
        #expect(sealed != Self.ours.seal(message, for: "join 5"))
        for index in sealed.indices.prefix(40) {
            var changed = sealed
            changed[index] ^= 1
            #expect(Self.ours.open(changed, for: "join 5") == nil)
        }
        #expect(Self.ours.open(Array(sealed.dropLast()), for: "join 5") == nil)
        #expect(Self.ours.open([], for: "join 5") == nil)
    }

    @Test func `a node has a certificate for its names`() throws {
        let own = try Self.ours.makeCertificate(names: ["10.0.0.2", "node.example.test"])
        #expect(own.certificate.starts(with: "-----BEGIN CERTIFICATE-----".utf8))
        #expect(throws: EngineFailure.self) { try Self.ours.makeCertificate(names: ["a,b:c"]) }
    }
}
