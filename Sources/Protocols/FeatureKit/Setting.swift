public import Options
public import ShardRuntime
import Synchronization

/// A value that is fixed when the server starts, such as that of an option.
public final class Setting<Value: Sendable>: Sendable {
    private let stored = Mutex<Value?>(nil)

    /// What the operator has chosen, or else the default. Read it in a handler: during `declare`
    /// it is still the default.
    public var value: Value {
        guard let value = stored.withLock({ $0 }) else {
            fatalError("a feature has read the result of setUp before the start")
        }
        return value
    }

    func store(_ value: Value) { stored.withLock { $0 = .some(value) } }
}

struct DeclaredPort: Sendable {
    let name: String
    let address: Setting<Address?>
    let accept: @Sendable (Connection, inout Shard) -> Void
}

extension Declarations {
    /// Declares an option with a whole number. `notes-keep` is set with `--notes-keep` or
    /// `NEEDLETAIL_NOTES_KEEP`, and `--help-all` lists it. A value out of range fails the start.
    public mutating func option(
        _ name: String, default value: Int, in range: ClosedRange<Int>, help: String
    ) -> Setting<Int> {
        let setting = Setting<Int>()
        setting.store(value)
        let parser = OptionParser.integer(range) { setting.store($1) }
        options.append(Option(name, .node, parser, default: .value("\(value)"), doc: help))
        return setting
    }

    /// Declares an option with any text.
    public mutating func option(_ name: String, default value: String, help: String) -> Setting<
        String
    > {
        let setting = Setting<String>()
        setting.store(value)
        let parser = OptionParser.text("TEXT", expects: "a text", where: { _ in true }) {
            setting.store($1)
        }
        let shown: Option.Default = value.isEmpty ? .none : .value(value)
        options.append(Option(name, .node, parser, default: shown, doc: help))
        return setting
    }

    /// Declares an option with another syntax, such as `OptionParser.ports`. It is nil unless it is
    /// given. `otherwise` tells the operator what happens then.
    @_spi(Runtime)
    public mutating func option<Value: Sendable>(
        _ name: String, otherwise: String?, help: String,
        parser: (@escaping @Sendable (inout Configuration, Value) -> Void) -> OptionParser
    ) -> Setting<Value?> {
        let setting = Setting<Value?>()
        setting.store(nil)
        let shown: Option.Default = otherwise.map { .automatic($0) } ?? Option.Default.none
        options.append(
            Option(name, .node, parser({ setting.store($1) }), default: shown, doc: help))
        return setting
    }

    /// Declares a port, which is open if `option` gives its address. The log then says "listening
    /// for `name`". `accept` installs a `ConnectionHandler` on each new connection.
    @_spi(Runtime)
    public mutating func acceptConnections(
        for name: String, option: String, help: String,
        accept: @escaping @Sendable (Connection, inout Shard) -> Void
    ) {
        let address: Setting<Address?> = self.option(
            option, otherwise: "none: \(name) is off", help: help
        ) {
            OptionParser.address(ports: 0...65535, $0)
        }
        ports.append(DeclaredPort(name: name, address: address, accept: accept))
    }

    /// The ports that have an address, in the order in which `attach` registers them.
    package var openPorts: [(name: String, address: Address)] {
        ports.compactMap { port in port.address.value.map { (name: port.name, address: $0) } }
    }
}
