import Glibc
import Machine
import Options

/// The variables that systemd gives the service. With them, `status`, `backup`, `token`, `migrate`,
/// `import` and the other two programs need no arguments on its machine.
public enum ServiceSettings: Equatable, Sendable {
    case found([String: String])
    case unreadable(path: String)
    /// There is a service, but the working directory has a node of its own.
    case skipped(directory: String)
    /// There is no service, or the command is about another node.
    case unused

    /// These two are in deploy/needletail.service.
    private static let usualPath = "/etc/needletail.env"
    private static let usualDirectory = "/var/lib/needletail"

    public subscript(name: String) -> String? {
        if case .found(let variables) = self { variables[name] } else { nil }
    }

    /// Why the service is not used, for somebody who may have expected it.
    public var notice: String? {
        switch self {
        case .found, .unused: nil
        case .unreadable(let path): "cannot read the service's settings in \(path): try sudo"
        case .skipped(let directory): "this is for the node in \(directory), not for the service"
        }
    }

    /// For a command of `needletail`. The service's secrets never go to a URL that somebody typed,
    /// unless `--dir` asks for that.
    public static func find(for arguments: [String], environment: (String) -> String?) -> Self {
        let isImport = ImportCommand.isForNotifications(arguments)
        guard let command = arguments.first,
            isImport || ["status", "backup", "token", "migrate"].contains(command),
            !arguments.contains("--help"), command != "status" || arguments.count == 1
        else { return .unused }
        let namesDatabase = ["DATABASE_URL", "OUTBOX_URL"].contains {
            environment($0)?.isEmpty == false
        }
        if command == "migrate", namesDatabase { return .unused }
        let directory = dirOption(in: arguments)
        if command == "backup", arguments.count > 2, directory == nil { return .unused }
        let namesURL = arguments.contains { $0.hasPrefix("http://") || $0.hasPrefix("https://") }
        if isImport, namesURL, directory == nil { return .unused }
        return find(directory: directory, environment: environment)
    }

    static func find(directory: String?, environment: (String) -> String?) -> Self {
        func given(_ name: String) -> String? {
            environment(name).flatMap { $0.isEmpty ? nil : $0 }
        }
        let path = given("NEEDLETAIL_SETTINGS") ?? usualPath
        if path == usualPath, unsafe access(path, F_OK) != 0 { return .unused }
        let text = FileBytes.readText(path)
        var variables = parseEnvironmentFile(text ?? "")
        variables["NEEDLETAIL_DIR"] = variables["NEEDLETAIL_DIR"] ?? usualDirectory

        if let directory = directory ?? given("NEEDLETAIL_DIR") {
            let isOfService =
                directory.split(separator: "/")
                == variables["NEEDLETAIL_DIR"]?.split(separator: "/")
            return isOfService ? .found(variables) : .unused
        }
        if given("NEEDLETAIL_LISTEN") ?? given("NEEDLETAIL_OPERATIONS") != nil { return .unused }
        let own = Configuration().dir
        if unsafe access("\(own)/manifest", F_OK) == 0 {
            return text == nil ? .unused : .skipped(directory: own)
        }
        return text == nil ? .unreadable(path: path) : .found(variables)
    }

    private static func dirOption(in arguments: [String]) -> String? {
        guard let index = arguments.lastIndex(where: { $0 == "--dir" || $0.hasPrefix("--dir=") })
        else { return nil }
        return arguments[index] == "--dir"
            ? arguments.dropFirst(index + 1).first
            : String(arguments[index].dropFirst("--dir=".count))
    }

    /// Reads `NAME=value` as systemd.exec(5) describes it for `EnvironmentFile`, except for values
    /// that take several lines. A comment becomes a name that nobody asks for.
    private static func parseEnvironmentFile(_ text: String) -> [String: String] {
        var variables: [String: String] = [:]
        for line in text.split(whereSeparator: \.isNewline) {
            guard let equals = line.firstIndex(of: "=") else { continue }
            let name = line[..<equals].filter { !$0.isWhitespace }
            variables[String(name)] = unquotedValue(line[equals...].dropFirst())
        }
        return variables
    }

    private static func unquotedValue(_ text: Substring) -> String {
        var rest = text.drop(while: \.isWhitespace)
        while rest.last?.isWhitespace == true { rest.removeLast() }
        let quote = ["\"", "'"].first { (mark: Character) in
            rest.count > 1 && rest.first == mark && rest.last == mark
        }
        if quote != nil { rest = rest.dropFirst().dropLast() }
        var value = ""
        while let character = rest.popFirst() {
            if character == "\\", let next = rest.first,
                quote == nil || quote == "\"" && "\"\\`$".contains(next)
            {
                value.append(rest.removeFirst())
            } else {
                value.append(character)
            }
        }
        return value
    }
}
