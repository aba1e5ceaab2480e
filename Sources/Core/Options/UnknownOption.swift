/// Says why a flag or a variable names no option. Such a flag stops the start, and such a variable
/// gets a warning.
public enum UnknownOption {
    private static let removed = [
        "header-bytes", "header-count", "idle-timeout", "header-timeout", "body-timeout",
        "body-budget", "pipeline-depth", "turn-requests", "turn-bytes", "snapshot-after",
        "snapshot-every",
    ]
    private static let removal = "was removed in 2.0.0, and its default is now fixed; leave it out"

    private static let prefix = "NEEDLETAIL_"
    /// The subcommands, deploy/rotate-backups and needletail-bench read these.
    private static let variablesOfOthers = [
        "NEEDLETAIL_SETTINGS", "NEEDLETAIL_BACKUP_KEEP", "NEEDLETAIL_BENCH_SECRET",
    ]

    /// The variables that begin with `NEEDLETAIL_`, are set, and have no effect. `names` lists the
    /// environment. The variables of removed options are found even without that list.
    public static func findVariables(
        among names: [String], declared: [Option], environment: (String) -> String?
    ) -> [(name: String, reason: String)] {
        let known = (Option.table + declared).flatMap(\.environment)
        let removed = removed.map(Option.variable(forName:))
        return Set(names + removed).sorted().compactMap { name in
            guard name.hasPrefix(prefix), !known.contains(name), !variablesOfOthers.contains(name),
                let value = environment(name), !value.isEmpty,
                !isFromKubernetes(name, value: value)
            else { return nil }
            if removed.contains(name) { return (name, removal) }
            let endings = known.filter { $0.hasPrefix(prefix) }.map { $0.dropFirst(prefix.count) }
            let near = Spelling.nearest(
                to: String(name.dropFirst(prefix.count)), in: endings.map(String.init))
            return (name, "no such variable; " + remedy(near: near.map { prefix + $0 }))
        }
    }

    static func reason(forFlag flag: String, known: [String]) -> String {
        if removed.contains(where: { flag == "--" + $0 }) { return removal }
        return "no such flag; " + remedy(near: Spelling.nearest(to: flag, in: known))
    }

    private static func remedy(near: String?) -> String {
        near.map { "did you mean \($0)?" } ?? "see needletail --help-all"
    }

    /// Kubernetes gives each pod variables for the services whose names begin with needletail.
    private static func isFromKubernetes(_ name: String, value: String) -> Bool {
        let words = name.split(separator: "_")
        return words.contains("SERVICE") || words.contains("TCP") || value.hasPrefix("tcp://")
    }
}
