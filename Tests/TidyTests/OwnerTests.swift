import Testing

/// Keeps state in small owners, so that one file shows who changes a field.
@Suite("State with an owner") struct OwnerTests {
    /// A property as `swift format` lays it out.
    private struct Property {
        let type: String
        let name: Substring
        let isStored: Bool
        /// Other modules can set it, or call its mutating methods.
        let isOpen: Bool
    }

    private static func indent(of line: Substring) -> Int { line.prefix { $0 == " " }.count }

    private static func identifier(_ word: Substring) -> Substring {
        word.prefix { $0.isLetter || $0.isNumber || $0 == "_" }
    }

    /// The properties of the instances of all structs and classes, also those in extensions.
    private static func properties(in lines: [Substring]) -> [Property] {
        var found: [Property] = []
        var types: [(name: String, indent: Int)] = []
        for (index, line) in lines.enumerated() where !line.isEmpty {
            let indent = indent(of: line)
            if indent == types.last?.indent, line.dropFirst(indent) == "}" { types.removeLast() }
            guard types.last.map({ indent == $0.indent + 4 }) == true || declaresType(line) else {
                continue
            }
            let words = line.split(separator: " ").prefix { !$0.hasPrefix("//") }
            let modifiers = words.prefix(while: isModifier)
            let rest = Array(words.dropFirst(modifiers.count))
            guard rest.count > 1, !modifiers.contains("static") else { continue }
            if typeKeywords.contains(rest[0]), words.last?.hasSuffix("}") == false {
                let path = types.map(\.name) + [String(identifier(rest[1]))]
                types.append((path.suffix(2).joined(separator: "."), indent))
            } else if rest[0] == "var" || rest[0] == "let", let type = types.last {
                let body = lines[(index + 1)...].prefix {
                    $0.isEmpty || Self.indent(of: $0) > indent
                }
                let accessors = Set(([line] + body).flatMap { $0.split(separator: " ") })
                let isStored =
                    rest.first { $0 == "=" || $0 == "{" } != "{" || accessors.contains("didSet")
                let isMutable =
                    isStored ? rest[0] == "var" : !accessors.isDisjoint(with: ["set", "_modify"])
                let isShared = modifiers.contains("public") || modifiers.contains("package")
                let isGuarded = modifiers.contains { $0.hasSuffix("(set)") && $0 != "package(set)" }
                found.append(
                    Property(
                        type: type.name, name: identifier(rest[1]), isStored: isStored,
                        isOpen: isMutable && isShared && !isGuarded))
            }
        }
        return found
    }

    private static let typeKeywords: Set<Substring> = ["struct", "class", "extension"]
    private static let modifierWords: Set<Substring> = [
        "public", "package", "internal", "fileprivate", "private", "final", "static", "lazy",
        "weak",
        "unowned", "override",
    ]

    private static func isModifier(_ word: Substring) -> Bool {
        word.hasPrefix("@") || modifierWords.contains(identifier(word))
    }

    private static func declaresType(_ line: Substring) -> Bool {
        typeKeywords.contains { Tree.has(line, "\($0) ") }
    }

    private static func properties(ofModule module: String) throws -> [(String, [Property])] {
        Tree.files(below: try #require(Tree.modules[module]), endingIn: [".swift"]).map {
            ($0, properties(in: Tree.lines($0)))
        }
    }

    @Test(arguments: ["Live", "Replication", "RedisServer", "Storage"])
    func `no type has more than 25 stored properties`(_ module: String) throws {
        for (path, properties) in try Self.properties(ofModule: module) {
            for (type, stored) in Dictionary(grouping: properties.filter(\.isStored), by: \.type) {
                #expect(stored.count <= 25, "\(type) in \(path)")
            }
        }
    }

    @Test func `other modules can change at most 10 properties of the store`() throws {
        let all = try Self.properties(ofModule: "Storage").flatMap(\.1)
        let open = all.filter { $0.type == "Store" && $0.isOpen }.map(\.name)
        #expect((1...10).contains(open.count), "\(open)")
    }

    @Test func `each variable of Peers is an owner with a file of its own`() {
        let folder = "Sources/Runtime/ShardRuntime/Member"
        let files = Tree.files(below: folder)
        let variables = Tree.lines("\(folder)/Peers.swift").filter { Tree.has($0, " var ") }
        #expect(!variables.isEmpty)
        for line in variables {
            let type = Self.identifier(line.split(separator: " ").last ?? "")
            #expect(files.contains("\(folder)/\(type).swift"), "\(line)")
        }
    }

    @Test func `planted properties are found`() {
        let planted = """
            public struct Bag: ~Copyable {
                public var open = Set<Int> { 1 }
                public private(set) var guarded: Int
                static let constant = 1
                @inlinable public var computed: Int {
                    get { 0 }
                    set {}
                }
                struct Inner {
                    let part: Int
                }
                func run() {
                    let local = 1
                }
                package let fixed: Int
            }
            """
        let found = Self.properties(in: planted.split(separator: "\n"))
        #expect(found.filter(\.isStored).map(\.name) == ["open", "guarded", "part", "fixed"])
        #expect(found.filter(\.isOpen).map(\.name) == ["open", "computed"])
        #expect(found.map(\.type) == ["Bag", "Bag", "Bag", "Bag.Inner", "Bag"])
    }
}
