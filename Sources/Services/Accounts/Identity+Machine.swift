public import Identity
public import Machine

extension Randomness {
    public static func identifier() -> Identifier { Identifier(high: uint64(), low: uint64()) }

    static func sipKey() -> SipKey { SipKey(low: uint64(), high: uint64()) }
}

extension IPAddress {
    /// The part of the address that identifies a subscriber, as one number.
    public var network: UInt64 { isV4 ? low : high }
}
