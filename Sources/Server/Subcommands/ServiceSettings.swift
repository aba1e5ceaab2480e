import Glibc
import Journal
import Machine
import Options

/// The variables that systemd gives the service. With them, `status`, `backup`, `token` and
/// `migrate` need no arguments on its machine.
public enum ServiceSettings {
    /// These two are in deploy/needletail.service.
    private static let usualPath = "/etc/needletail.env"
    private static let usualDirectory = "/var/lib/needletail"

    /// Empty if there is no service, or if the command is about another node. So the service's
    /// secrets never go to a URL that somebody typed, unless `--dir` asks for that.
    public static func variables(
        for arguments: [String], environment: (String) -> String?
    ) -> [String: String] {
        func given(_ name: String) -> String? {
            environment(name).flatMap { $0.isEmpty ? nil : $0 }
        }
        guard let command = arguments.first,
            ["status", "backup", "token", "migrate"].contains(command),
            !arguments.contains("--help"), command != "status" || arguments.count == 1
        else { return [:] }
        if command == "migrate", given("DATABASE_URL") ?? given("OUTBOX_URL") != nil { return [:] }
        if command == "backup", arguments.count > 2, directory(in: arguments) == nil { return [:] }
        let path = given("NEEDLETAIL_SETTINGS") ?? usualPath
        if path == usualPath, unsafe access(path, F_OK) != 0 { return [:] }
        let text = FileBytes.text(path)
        var variables = parse(text ?? "")
        variables["NEEDLETAIL_DIR"] = variables["NEEDLETAIL_DIR"] ?? usualDirectory

        if let directory = directory(in: arguments) ?? given("NEEDLETAIL_DIR") {
            let isOfService =
                directory.split(separator: "/")
                == variables["NEEDLETAIL_DIR"]?.split(separator: "/")
            return isOfService ? variables : [:]
        }
        if given("NEEDLETAIL_LISTEN") != nil || given("NEEDLETAIL_OPERATIONS") != nil { return [:] }
        let own = Configuration().dir
        if unsafe access("\(own)/\(FileNames.manifest)", F_OK) == 0 {
            if text != nil { complain("this is for the node in \(own), not for the service") }
            return [:]
        }
        if text == nil { complain("cannot read the service's settings in \(path): try sudo") }
        return text == nil ? [:] : variables
    }

    private static func directory(in arguments: [String]) -> String? {
        guard let place = arguments.lastIndex(where: { $0 == "--dir" || $0.hasPrefix("--dir=") })
        else { return nil }
        return arguments[place] == "--dir"
            ? arguments.dropFirst(place + 1).first
            : String(arguments[place].dropFirst("--dir=".count))
    }

    /// Reads `NAME=value` as systemd.exec(5) describes it for `EnvironmentFile`, except for values
    /// that take several lines. A comment becomes a name that nobody asks for.
    private static func parse(_ text: String) -> [String: String] {
        var variables: [String: String] = [:]
        for line in text.split(whereSeparator: \.isNewline) {
            guard let equals = line.firstIndex(of: "=") else { continue }
            let name = line[..<equals].filter { !$0.isWhitespace }
            variables[String(name)] = value(line[equals...].dropFirst())
        }
        return variables
    }

    private static func value(_ text: Substring) -> String {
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
