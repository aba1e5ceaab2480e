/// The client who caused some work, and whose share of a `Pool` pays for it.
public struct Payer: Hashable, Sendable, BitwiseCopyable {
    /// A client's address never begins with 0xFF, which is for multicast. All other payers do.
    public let number: UInt64

    /// For a `number` that was stored.
    @inlinable public init(number: UInt64) { self.number = number }

    /// All backends and the admin. They have no share, and lose last.
    @inlinable public static var backend: Payer { Payer(number: .max) }

    /// `principal` is the number of a name that has signed in.
    @inlinable public static func user(_ principal: UInt32) -> Payer {
        Payer(number: 0xFF00 << 48 | UInt64(principal))
    }

    /// A user whom the node knows only by a backend's signature, such as a member of a channel.
    public static func user(named name: some Hashable) -> Payer {
        Payer(number: 0xFF01 << 48 | UInt64(truncatingIfNeeded: name.hashValue) >> 16)
    }

    /// A user by some bits of their identifier. This payer is the same after a restart, and on
    /// every node.
    public static func user(identifiedBy bits: UInt64) -> Payer {
        Payer(number: 0xFF02 << 48 | bits >> 16)
    }

    /// An anonymous client. `network` is its IPv4 address, or the /64 of its IPv6 address.
    @inlinable public static func address(_ network: UInt64) -> Payer {
        // A proxy's header can name any address, and must not name a user.
        Payer(number: min(network, 0xFF << 56 - 1))
    }

    /// The number that `user(_:)` was given; nil for other payers.
    public var principal: UInt32? {
        number >> 48 == 0xFF00 ? UInt32(truncatingIfNeeded: number) : nil
    }

    @inlinable public var isAddress: Bool { number >> 56 != 0xFF }
}
