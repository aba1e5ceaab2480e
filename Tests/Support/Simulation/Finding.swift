/// A failure that a trial has found.
public struct Finding: Error, CustomStringConvertible {
    public var seed: UInt64
    public var what: String
    public var description: String { "seed \(seed): \(what)" }
}
