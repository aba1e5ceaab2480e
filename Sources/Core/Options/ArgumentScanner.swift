/// Splits a command line into flags, their values and positional arguments.
///
/// It knows no flag by name and refuses nothing, because each command has its own error texts.
public struct ArgumentScanner {
    public struct Argument {
        public let text: String
        public let isFlag: Bool

        /// The `--name` of `--name=value`.
        public var name: String { String(text.prefix { $0 != "=" }) }
        public var attachedValue: String? {
            text.firstIndex(of: "=").map { String(text[$0...].dropFirst()) }
        }
    }

    private var rest: ArraySlice<String>
    private let flagPrefix: String
    private let dashesEndFlags: Bool
    private var flagsEnded = false

    /// With `dashesEndFlags`, all arguments after `--` are positional.
    public init(_ arguments: [String], flagPrefix: String = "-", dashesEndFlags: Bool = false) {
        rest = arguments[...]
        self.flagPrefix = flagPrefix
        self.dashesEndFlags = dashesEndFlags
    }

    public mutating func next() -> Argument? {
        if dashesEndFlags, !flagsEnded, rest.first == "--" {
            flagsEnded = true
            rest.removeFirst()
        }
        return rest.popFirst().map {
            Argument(text: $0, isFlag: !flagsEnded && $0.hasPrefix(flagPrefix))
        }
    }

    /// The attached value, or else the next argument.
    public mutating func value(of flag: Argument) -> String? {
        flag.attachedValue ?? rest.popFirst()
    }

    /// Like `value(of:)`, but a next argument that begins with `--` means a forgotten value.
    mutating func valueUnlessFlag(of flag: Argument) -> String? {
        rest.first?.hasPrefix("--") == true ? flag.attachedValue : value(of: flag)
    }
}
