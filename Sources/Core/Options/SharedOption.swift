/// An option that holds for all members of a cluster.
///
/// Members exchange and store it as a *rule*: `--table-read owner`, or `no --token-keys`.
public enum SharedOption: String, Sendable, CaseIterable {
    case consistency
    case tableRead = "table-read"
    case tableWrite = "table-write"
    case signup, scripts
    case tokenKeys = "token-keys"
    case tokenIssuer = "token-issuer"
    case tokenAudience = "token-audience"
    case minorityWrites = "minority-writes"
    case eviction, replicas
    case healAfter = "heal-after"
    case respCluster = "resp-cluster"

    /// The keywords that `CONFIG SET` takes.
    private var choices: [String] {
        switch self {
        case .tableRead: ReadChoice.allCases.map(\.rawValue)
        case .tableWrite: WriteChoice.allCases.map(\.rawValue)
        case .signup: SignupChoice.allCases.map(\.rawValue)
        case .scripts: ScriptsChoice.allCases.map(\.rawValue)
        case .minorityWrites: ["yes", "no"]
        case .eviction: EvictionChoice.allCases.map(\.rawValue)
        case .respCluster: RESPClusterChoice.allCases.map(\.rawValue)
        case .replicas: ["auto", "all"]
        case .healAfter, .consistency, .tokenKeys, .tokenIssuer, .tokenAudience: []
        }
    }

    /// Whether the option can change while a node runs.
    public var canChange: Bool { !choices.isEmpty || self == .healAfter }

    /// A value of `CONFIG SET` as a number; nil if the value is invalid.
    public func encodeValue(_ value: String) -> UInt32? {
        if let index = choices.firstIndex(of: value) { return UInt32(index) }
        var parsed = Configuration()
        guard self == .replicas || self == .healAfter, parsed.set(self, to: value) else {
            return nil
        }
        return UInt32(
            self == .replicas ? parsed.replicas.replicaCount(forMembers: .max) : parsed.healAfterMs)
    }

    public func decodeValue(_ code: UInt32) -> String {
        if Int(code) < choices.count { return choices[Int(code)] }
        return self == .healAfter ? ValueText.formatDuration(Int(code)) : "\(code)"
    }

    /// Completes the sentence "the value must be …".
    public var expects: String {
        guard self == .replicas || self == .healAfter else {
            return "one of the following: " + choices.joined(separator: ", ")
        }
        return Option.table.first { $0.name == rawValue }?.parser.expects ?? ""
    }

    public func rule(forValue value: String?) -> String {
        value.map { "--\(rawValue) \($0)" } ?? "no --\(rawValue)"
    }

    fileprivate func isSet(by rule: String) -> Bool {
        rule.hasPrefix(self.rule(forValue: "")) || rule == self.rule(forValue: nil)
    }
}

extension Configuration {
    public subscript(option: SharedOption) -> String? {
        switch option {
        case .consistency: consistency.rawValue
        case .tableRead: tableRead.rawValue
        case .tableWrite: tableWrite.rawValue
        case .signup: signup?.rawValue
        case .scripts: scripts.rawValue
        case .tokenKeys: tokenKeys
        case .tokenIssuer: tokenIssuer
        case .tokenAudience: tokenAudience
        case .minorityWrites: minorityWrites ? "yes" : "no"
        case .eviction: eviction.rawValue
        case .replicas: replicas.description
        case .healAfter: ValueText.formatDuration(healAfterMs)
        case .respCluster: respCluster.rawValue
        }
    }

    public var sharedRules: [String] { SharedOption.allCases.map { $0.rule(forValue: self[$0]) } }

    /// The rules that a member keeps when it restarts. Its `--token-*` flags replace the saved ones,
    /// because no command changes those. On the last survivor of a cluster, all flags do.
    public func rulesAfterRestart(saved: [String], isAlone: Bool = false) -> [String] {
        var rules = saved
        for option in SharedOption.allCases where isAlone || option != .consistency {
            let rule = option.rule(forValue: self[option])
            let isReplaced = (isAlone || !option.canChange) && sources[option.rawValue] != nil
            guard isReplaced, !rules.contains(rule) else { continue }
            rules.removeAll(where: option.isSet)
            rules.append(rule)
        }
        return rules
    }

    /// Applies the cluster's settings. If an option has several rules, the last one wins. Returns
    /// the reason why this node must not start with them, or nil.
    public mutating func applyClusterRules(
        _ rules: [String], of options: [SharedOption] = SharedOption.allCases
    ) -> String? {
        for option in options {
            let start = option.rule(forValue: "")
            let unset = option.rule(forValue: nil)
            guard let rule = rules.last(where: option.isSet),
                rule != option.rule(forValue: self[option])
            else { continue }
            if let source = sources[option.rawValue] {
                // The URL of the keys may hold a password.
                let shown = option == .tokenKeys && rule != unset ? "other --token-keys" : rule
                return "the current setting is \(shown): leave out \(source)"
                    + (option.canChange ? "; CONFIG SET changes the option for all nodes" : "")
            }
            guard rule != unset, set(option, to: String(rule.dropFirst(start.count))) else {
                return "the cluster runs with \(rule), which this version does not know: update it"
            }
        }
        return findConflict().map { "an option of the cluster conflicts with \($0)" }
    }

    /// Applies a rule unless a flag or a variable sets its option. False: the rule is invalid.
    public mutating func applyRuleAsDefault(_ rule: String) -> Bool {
        guard
            let option = SharedOption.allCases.first(where: {
                rule.hasPrefix($0.rule(forValue: ""))
            })
        else { return false }
        return sources[option.rawValue] != nil
            || set(option, to: String(rule.dropFirst(option.rule(forValue: "").count)))
    }

    /// Returns false if the value is invalid for the option.
    public mutating func set(_ option: SharedOption, to value: String) -> Bool {
        guard let meaning = Option.table.first(where: { $0.name == option.rawValue })?.parser
        else { return false }
        let text = meaning.takesValue ? value : ["yes": "1", "no": "0"][value]
        return text.map { meaning.parse($0, &self) } ?? false
    }
}
