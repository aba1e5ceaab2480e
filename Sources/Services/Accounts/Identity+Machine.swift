public import Identity
public import Machine

extension Randomness {
    public static func identifier() -> Identifier { Identifier(high: word(), low: word()) }

    static func sipKey() -> SipKey { SipKey(low: word(), high: word()) }
}

extension IPAddress {
    /// The part of the address that identifies a subscriber, as one number.
    public var network: UInt64 { isV4 ? low : high }
}
