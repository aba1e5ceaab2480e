/// The party that work is charged to: a user, the backends, or an anonymous address. Each has a
/// share of every `Pool`.
public struct Tenant: Hashable, Sendable, BitwiseCopyable {
    /// A client's address never begins with 0xFF, which is for multicast. All other tenants do.
    public let number: UInt64

    /// For a `number` that was stored.
    @inlinable public init(number: UInt64) { self.number = number }

    /// All backends and the admin. They have no share, and lose last.
    @inlinable public static var backend: Tenant { Tenant(number: .max) }

    /// `principal` is the number of a name that has signed in.
    @inlinable public static func user(_ principal: UInt32) -> Tenant {
        Tenant(number: 0xFF00 << 48 | UInt64(principal))
    }

    /// A user whom the node knows only by a backend's signature, such as a member of a channel.
    public static func user(named name: some Hashable) -> Tenant {
        Tenant(number: 0xFF01 << 48 | UInt64(truncatingIfNeeded: name.hashValue) >> 16)
    }

    /// A user by some bits of their identifier. This tenant is the same after a restart, and on
    /// every node.
    public static func user(identifiedBy bits: UInt64) -> Tenant {
        Tenant(number: 0xFF02 << 48 | bits >> 16)
    }

    /// An anonymous client. `network` is its IPv4 address, or the /64 of its IPv6 address.
    @inlinable public static func address(_ network: UInt64) -> Tenant {
        // A proxy's header can name any address, and must not name a user.
        Tenant(number: min(network, 0xFF << 56 - 1))
    }

    /// The number that `user(_:)` was given; nil for other tenants.
    public var principal: UInt32? {
        number >> 48 == 0xFF00 ? UInt32(truncatingIfNeeded: number) : nil
    }

    @inlinable public var isAddress: Bool { number >> 56 != 0xFF }
}
