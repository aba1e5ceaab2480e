public import Buffers
import Journal
import Keyspace
public import Machine
import Safety
public import Wire

/// A library of functions, loaded by FUNCTION LOAD.
public struct FunctionLibrary: Sendable {
    public struct Function: Sendable {
        public let name: [UInt8]
        public let description: [UInt8]?
        public let flags: [[UInt8]]

        public var mayWrite: Bool { !flags.contains(Array("no-writes".utf8)) }
        public var allowsOOM: Bool { flags.contains(Array("allow-oom".utf8)) }
    }

    public let name: [UInt8]
    public let text: ScriptText
    public let functions: [Function]
}

/// The libraries that the node has, for all shards.
public struct FunctionLibraries {
    public static let bytesMax = RDBLimits.librariesBytesMax

    public private(set) var all: [FunctionLibrary] = []
    private var byFunction: [[UInt8]: (library: Int, index: Int)] = [:]

    public init() {}

    public var texts: [[UInt8]] { all.map(\.text.bytes) }

    /// Activates the libraries that an earlier run or another node has stored.
    public static func activate(
        _ texts: [[UInt8]], in scripts: borrowing Scripts, countedIn memory: ClientMemory,
        log: Logger
    ) {
        var next = FunctionLibraries()
        for text in texts {
            // This library has loaded before, so allow more time in case the machine is busy.
            let refusal: String? =
                switch FunctionLibrary.load(text, countedIn: memory, slicesMax: 4000) {
                case .success(let library): next.add(library, replaces: false)
                case .failure(let error): error.text
                }
            guard let refusal else { continue }
            log.error(
                "library of functions not loaded", ("error", refusal),
                ("hint", "send FUNCTION LOAD again"))
        }
        let libraries = next
        scripts.libraries.withLock { $0 = libraries }
    }

    public func findFunction(_ function: [UInt8]) -> (FunctionLibrary, FunctionLibrary.Function)? {
        guard let (library, index) = byFunction[Self.lowercased(function)] else { return nil }
        return (all[library], all[library].functions[index])
    }

    /// Function names are case-insensitive.
    private static func lowercased(_ name: [UInt8]) -> [UInt8] {
        name.map { $0 &- 0x41 < 26 ? $0 | 0x20 : $0 }
    }

    /// Adds a library. Returns the error, or nil on success.
    public mutating func add(_ library: FunctionLibrary, replaces: Bool) -> String? {
        let name = String(decoding: library.name, as: UTF8.self)
        let known = all.firstIndex { $0.name == library.name }
        if known != nil, !replaces { return "ERR Library '\(name)' already exists" }
        for function in library.functions {
            if let owner = byFunction[Self.lowercased(function.name)]?.library, owner != known {
                let duplicate = String(decoding: function.name, as: UTF8.self)
                return "ERR Function \(duplicate) already exists"
            }
        }
        let bytes = all.reduce(library.text.bytes.count) { $0 + $1.text.bytes.count }
        guard bytes <= Self.bytesMax else { return "OOM functions are limited to 16 MiB in total" }
        if let known { all.remove(at: known) }
        all.append(library)
        rebuildIndex()
        return nil
    }

    public mutating func remove(_ name: [UInt8]) -> Bool {
        guard let index = all.firstIndex(where: { $0.name == name }) else { return false }
        all.remove(at: index)
        rebuildIndex()
        return true
    }

    public mutating func removeAll() {
        all = []
        byFunction = [:]
    }

    private mutating func rebuildIndex() {
        byFunction = [:]
        for (libraryIndex, library) in all.enumerated() {
            for (functionIndex, function) in library.functions.enumerated() {
                byFunction[Self.lowercased(function.name)] = (libraryIndex, functionIndex)
            }
        }
    }
}

extension FunctionLibrary {
    /// Runs a library's text, which registers its functions. That takes microseconds; `slicesMax`
    /// ends a text that loops.
    public static func load(
        _ text: [UInt8], countedIn memory: ClientMemory, slicesMax: Int = 40
    ) -> Result<FunctionLibrary, ScriptHeader.Failure> {
        func failure(_ text: String) -> Result<FunctionLibrary, ScriptHeader.Failure> {
            .failure(ScriptHeader.Failure(text))
        }
        guard text.count <= ScriptLimits.textBytesMax else {
            return failure("ERR a library must be at most 1 MiB")
        }
        let header: ScriptHeader
        switch ScriptHeader.parse(text, isLibrary: true) {
        case .success(let read): header = read
        case .failure(let error): return failure("ERR " + error.text)
        }
        guard let name = header.name else { return failure("ERR Library name was not given") }
        guard ScriptHeader.isValidLibraryName(name) else {
            return failure(
                "ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one character long"
            )
        }
        let digits = ScriptMachine.sha1(of: text)
        guard
            let machine = ScriptMachine(
                owner: .system, generation: -1, countedIn: memory)
        else { return failure("\(RedisError.outOfClientMemory)") }
        machine.beginScript(digits, version: 2)
        machine.selectFunction([])
        machine.beginSlice()
        var event = unsafe machine.start(text)
        for _ in 0..<slicesMax {
            guard case .yielded = event else { break }
            machine.beginSlice()
            event = machine.resume()
        }
        guard case .ended = event else { return failure("ERR FUNCTION LOAD timeout") }
        var parser = RESPReplyParser()
        parser.feed(machine.reply)
        guard case .reply(let reply) = parser.nextReply() else {
            return failure("ERR the library could not be read")
        }
        if case .error(let reason) = reply {
            return failure(String(decoding: reason, as: UTF8.self))
        }
        guard case .array(let rows) = reply, !rows.isEmpty else {
            return failure("ERR No functions registered")
        }
        let functions = rows.compactMap { row -> FunctionLibrary.Function? in
            guard case .array(let parts) = row, parts.count >= 3, case .bulk(let name) = parts[0],
                case .array(let flags) = parts[2]
            else { return nil }
            var description: [UInt8]?
            if case .bulk(let text) = parts[1] { description = text }
            return FunctionLibrary.Function(
                name: name, description: description,
                flags: flags.map { flag -> [UInt8] in
                    if case .bulk(let text) = flag { return text }
                    return []
                })
        }
        let flags = functions.flatMap(\.flags).map { String(decoding: $0, as: UTF8.self) }
        guard ScriptHeader.flags.isSuperset(of: flags) else {
            return failure("ERR Error registering functions: unknown flag given")
        }
        return .success(
            FunctionLibrary(
                name: Array(name.utf8), text: ScriptText(name: digits, bytes: text, header: header),
                functions: functions.sorted { $0.name.lexicographicallyPrecedes($1.name) }))
    }
}

extension FunctionLibraries {
    /// FUNCTION LIST
    public func writeList(_ arguments: RESPArguments, into out: inout RESPWriter) {
        var showsText = false
        var pattern: Int?
        var index = 2
        while index < arguments.count {
            if !showsText, arguments[index].equalsOption("withcode") {
                showsText = true
            } else if pattern == nil, arguments[index].equalsOption("libraryname") {
                guard index + 1 < arguments.count else {
                    return out.writeError("ERR library name argument was not given")
                }
                index += 1
                pattern = index
            } else {
                return out.writeError("ERR Unknown argument ", quoting: arguments[index])
            }
            index += 1
        }
        let libraries = all.filter { library in
            guard let pattern else { return true }
            let name = library.name
            return arguments[pattern].count <= 1024
                && Glob.matches(arguments[pattern], name.bytes, ignoringCase: true)
        }
        out.beginArray(libraries.count)
        for library in libraries {
            out.beginMap(showsText ? 4 : 3)
            out.writeBulk("library_name")
            out.writeBulk(library.name)
            out.writeBulk("engine")
            out.writeBulk("LUA")
            out.writeBulk("functions")
            out.beginArray(library.functions.count)
            for function in library.functions {
                out.beginMap(3)
                out.writeBulk("name")
                out.writeBulk(function.name)
                out.writeBulk("description")
                if let description = function.description {
                    out.writeBulk(description)
                } else {
                    out.writeNull()
                }
                out.writeBulk("flags")
                out.beginSet(function.flags.count)
                for flag in function.flags { out.writeBulk(flag) }
            }
            if showsText {
                out.writeBulk("library_code")
                out.writeBulk(library.text.bytes)
            }
        }
    }
}
