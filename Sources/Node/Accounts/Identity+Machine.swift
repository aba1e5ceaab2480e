import Identity
import Machine

extension Randomness {
    static func identifier() -> Identifier { Identifier(high: word(), low: word()) }

    static func sipKey() -> SipKey { SipKey(low: word(), high: word()) }
}

extension IPAddress {
    /// The part of the address that identifies a subscriber, as one number.
    var network: UInt64 { isV4 ? low : high }
}
