import Testing

private let protocolFolders: Set = ["HTTP", "RESP"]

/// The members of `Shard` in a protocol's folder that the base or a service still calls. **This
/// list may only shrink.** Instead of adding to it, move the caller up or the callee down.
private let allowedCalls = """
    acceptRedisGuest(_:_:) adoptForRedis(replacing:) announceChanges() answerAskedReads(_:from:)
    answerSaves() continueCommands() deliverPublished(_:_:isSharded:) deliverToChannel(_:in:by:)
    endSubscriptions() forgetTracked() forgetWaiting(_:of:) hasCommandWork hasLongCommands
    hasLongWrite(since:) logInAnswered(_:_:) makeSession(_:allowsInline:) manyKeysReplied(_:_:_:_:)
    postReply(_:_:telling:last:to:ticket:) produce(_:) publishTopology() rateCommands(overS:atS:)
    receiveAbandoned(_:from:) receiveCommand(_:from:isFollower:) receiveInvalidated(_:)
    receiveList(_:from:) receiveReadAnswer(_:) receiveReply(_:from:) refuseCommands(_:_:)
    refuseStream(_:_:) replyAnswer(_:_:_:_:) replyBody(_:_:_:_:_:) sendInvalidations() sentTooMuch
    serveWaiting() unblock(_:error:) unblockWriters() waitingDueMs withholdConfirmations(of:)
    withholdReply(_:) writeStreamHead(_:_:)
    """

/// A word with its colon if it has one, or a sign. Comments and the text of strings are left out.
private func tokens(of source: String) -> [String] {
    let bytes = Array(source.utf8) + [0x0A, 0, 0]
    var (found, at) = ([String](), 0)
    func next(is text: String) -> Bool { bytes[at...].starts(with: text.utf8) }
    // The open brackets and quotes. A bracket within quotes is an interpolation.
    var open: [String] = []
    while bytes[at] != 0 {
        let start = at
        if let quote = open.last, quote != "(" {
            if next(is: quote) { at += open.removeLast().count - 1 }
            if bytes[start] == UInt8(ascii: "\\"), quote != "\"#" {
                at += 1
                if next(is: "(") { open.append("(") }
            }
            at += 1
            continue
        }
        while isWordByte[Int(bytes[at])] { at += 1 }
        if at == start || bytes[at] == UInt8(ascii: ":") { at += 1 }
        let token = String(decoding: bytes[start..<at], as: UTF8.self)
        switch token {
        case " ", "\n": continue
        case "/" where next(is: "/"):
            while bytes[at] != 0x0A { at += 1 }
            continue
        case "\"":
            open.append(found.last == "#" ? "\"#" : next(is: "\"\"") ? "\"\"\"" : "\"")
            if open.last == "\"\"\"" { at += 2 }
        case "(": open.append(token)
        case ")":
            open.removeLast()
            if open.last ?? "(" != "(" { continue }
        default: break
        }
        found.append(token)
    }
    return found
}

private let isWordByte = (UInt8.min ... .max).map { Character(Unicode.Scalar($0)) }.map {
    $0.isLetter || $0.isNumber || $0 == "_" || $0 == "$"
}
private let nesting = ["(": 1, "[": 1, "{": 1, ")": -1, "]": -1, "}": -1]

/// The items between the bracket that begins `code` and its partner, and the token after that.
private func list(_ code: ArraySlice<String>) -> (items: [[String]], next: String?) {
    var (items, depth, rest) = ([[String]()], 1, code.dropFirst())
    while let token = rest.popFirst() {
        depth += nesting[token] ?? 0
        if depth == 0 { break }
        if depth == 1, token == "," { items.append([]) } else { items[items.count - 1] += [token] }
    }
    return (items.filter { !$0.isEmpty }, rest.first)
}

/// A declaration directly inside a type, or at the top of a file.
private struct Member {
    let isOfShard: Bool
    let isPrivate: Bool
    /// From its keyword to the next member.
    var code: [String] = []

    var name: String { code[1].filter { $0 != ":" } }
    var parameters: [[String]] { list(code.drop { $0 != "(" }).items }
    var signature: String {
        code[0] == "func" ? "\(name)(\(parameters.map(Self.label).joined()))" : name
    }

    private static func label(_ parameter: [String]) -> String {
        parameter[0].hasSuffix(":") ? parameter[0] : parameter[0] + ":"
    }

    static func all(in source: String) -> [Member] {
        let code = tokens(of: source)
        var (members, depth, isInShard) = ([Member(isOfShard: false, isPrivate: false)], 0, false)
        for (at, token) in code.enumerated() {
            if depth == 0, token == "extension" || token == "struct" {
                isInShard = ["Shard", "Shard:"].contains(code[at + 1]) && code[at + 2] != "."
            }
            if depth == 1, ["func", "var", "let", "init", "struct", "enum"].contains(token) {
                let isPrivate = code[(at - 2)...at].contains { $0.hasSuffix("private") }
                let isType = token == "struct" || token == "enum"
                members.append(Member(isOfShard: isInShard && !isType, isPrivate: isPrivate))
            }
            members[members.count - 1].code.append(token)
            depth += nesting[token] ?? 0
            if depth == 0, token == "}" {
                isInShard = false
                members.append(Member(isOfShard: false, isPrivate: false))
            }
        }
        return members
    }

    /// Whether the code that follows this member's name can be a use of it, judged by the labels.
    func fits(_ use: ArraySlice<String>) -> Bool {
        guard code[0] == "func" else { return use.first != "(" }
        guard use.first == "(" || use.first == "{" else { return false }
        let (arguments, next) = use.first == "(" ? list(use) : ([], "{")
        var labels = arguments.map { $0[0].hasSuffix(":") ? $0[0] : "_:" }[...]
        return parameters.allSatisfy { parameter in
            if labels.first == Self.label(parameter) { return labels.popFirst() != nil }
            // It has a default, or it is a function that is passed as a trailing closure.
            return parameter.contains("=") || next == "{" && parameter.contains("-")
        } && labels.isEmpty
    }

    /// Whether the name at this place can mean a member of `Shard`, and not a local or a parameter.
    func namesShard(at: Int) -> Bool {
        if code[at - 1] == "." {
            return ["shard", "Shard", "$0"].contains(code[at - 2])
                || isOfShard && ["self", "Self"].contains(code[at - 2])
        }
        // In `let name = name(…)` the second is still the method.
        let isBound = (1...at).contains {
            ["let", "var", "func"].contains(code[$0 - 1])
                && code[$0].prefix { $0 != ":" } == code[at]
                && ($0 == at || at - $0 > 3)
        }
        return isOfShard && !isBound && !code.prefix { $0 != "{" }.contains(code[at] + ":")
    }
}

/// The members of protocols that the other folders call, each with a file that does. Text shows no
/// types, so a call that fits overloads of two layers counts, unless its own file declares one.
private func callsIntoProtocols(_ sources: [String: String]) -> [String: String] {
    let files = sources.mapValues(Member.all)
    func isProtocol(_ path: String) -> Bool {
        protocolFolders.contains(String(path.prefix { $0 != "/" }))
    }
    let offered = files.filter { isProtocol($0.key) }.values.joined()
    let callees = Dictionary(grouping: offered.filter { $0.isOfShard && !$0.isPrivate }, by: \.name)
    var calls: [String: String] = [:]
    for (path, members) in files where !isProtocol(path) {
        for member in members {
            for (at, name) in member.code.enumerated().dropFirst(2) {
                guard let named = callees[name], member.namesShard(at: at) else { continue }
                let use = member.code[(at + 1)...]
                if members.contains(where: { $0.isOfShard && $0.name == name && $0.fits(use) }) {
                    continue
                }
                for callee in named where callee.fits(use) { calls[callee.signature] = path }
            }
        }
    }
    return calls
}

@Suite("Layers inside the node") struct LayerTests {
    @Test func `the base and the services call only the listed members of protocols`() {
        let node = "Sources/Server/Node"
        let sources = Tree.files(below: node, endingIn: [".swift"]).map {
            (String($0.dropFirst(node.count + 1)), Tree.text($0))
        }
        let calls = callsIntoProtocols(Dictionary(uniqueKeysWithValues: sources))
        let allowed = allowedCalls.split(whereSeparator: \.isWhitespace).map(String.init)
        for (call, path) in calls where !allowed.contains(call) {
            Issue.record("\(path) calls \(call), which belongs to a protocol")
        }
        for call in allowed where calls[call] == nil {
            Issue.record("\(call) is not called from below any more: take it off the list")
        }
    }

    @Test(arguments: [
        ("reply(line, to: 1)", ["reply(_:to:extra:)"]), ("later { $0.isBusy }", ["isBusy"]),
        (#"log("\(isBusy)")"#, ["isBusy"]), ("let isBusy = isBusy", ["isBusy"]),
        ("reply(line)", []), ("store.reply(line, to: 1)", []), ("hidden()", []),
        ("let isBusy = a && b; use(isBusy)", []), (#"log("isBusy") // isBusy"#, []),
    ])
    func `a planted call is found, and no other`(code: String, expected: [String]) {
        let declarations = """
            extension Shard {
                var isBusy: Bool { true }
                func reply(_ line: Line, to shard: Int, extra: Int = 0) {}
                private func hidden() {}
            }
            """
        let caller = "extension Shard { func work() { \(code)\n} }"
        let sources = ["HTTP/A": declarations, "RESP/B": caller, "Live/C": caller]
        #expect(callsIntoProtocols(sources) == expected.reduce(into: [:]) { $0[$1] = "Live/C" })
    }
}
