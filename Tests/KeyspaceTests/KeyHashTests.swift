import Keyspace
import Safety
import Testing

@Suite struct `The hash of a key` {
    private static let stored: [(count: Int, hash: UInt64)] = [
        (0, 0x1680_A8AC_56A7_04C2),
        (1, 0x09C5_316A_988A_5188),
        (3, 0x53D3_6C0D_944A_3AC4),
        (4, 0xBED3_7341_0D3D_47C9),
        (7, 0x97E8_7B8B_F0C0_E5A9),
        (8, 0xE927_311D_45C9_14C9),
        (16, 0xB377_77BF_C22D_B60D),
        (17, 0xE7EC_1799_9E54_853A),
        (40, 0xF18F_7666_5970_620A),
    ]

    /// The hash chooses a member's page in a large collection, and the pages go to disk as they are.
    @Test func `it is the one that stored collections were made with`() {
        for (count, expected) in Self.stored {
            let name = (0..<count).map { UInt8($0) }
            let hash = KeyHash(seed: 7).hash(0, name.bytes)
            #expect(hash == expected, "a name of \(count) bytes")
        }
    }
}
