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
    private var byFunction: [[UInt8]: (library: Int, place: Int)] = [:]

    public init() {}

    public var texts: [[UInt8]] { all.map(\.text.bytes) }

    /// Activates the libraries that an earlier run or another node has stored.
    public static func adopt(
        _ texts: [[UInt8]], into scripts: borrowing Scripts, countedIn memory: ClientMemory,
        _ log: Logger
    ) {
        var next = FunctionLibraries()
        for text in texts {
            // This library has loaded before, so allow more time in case the machine is busy.
            let refusal: String? =
                switch FunctionLibrary.read(text, countedIn: memory, slicesMax: 4000) {
                case .success(let library): next.add(library, replaces: false)
                case .failure(let mistake): mistake.text
                }
            guard let refusal else { continue }
            log.error(
                "library of functions not loaded", ("error", refusal),
                ("hint", "send FUNCTION LOAD again"))
        }
        let libraries = next
        scripts.libraries.withLock { $0 = libraries }
    }

    public func find(_ function: [UInt8]) -> (FunctionLibrary, FunctionLibrary.Function)? {
        guard let (library, place) = byFunction[Self.folded(function)] else { return nil }
        return (all[library], all[library].functions[place])
    }

    /// Function names are case-insensitive.
    private static func folded(_ name: [UInt8]) -> [UInt8] {
        name.map { $0 &- 0x41 < 26 ? $0 | 0x20 : $0 }
    }

    /// Adds a library. Returns the error, or nil on success.
    public mutating func add(_ library: FunctionLibrary, replaces: Bool) -> String? {
        let name = String(decoding: library.name, as: UTF8.self)
        let known = all.firstIndex { $0.name == library.name }
        if known != nil, !replaces { return "ERR Library '\(name)' already exists" }
        for function in library.functions {
            if let place = byFunction[Self.folded(function.name)]?.library, place != known {
                let taken = String(decoding: function.name, as: UTF8.self)
                return "ERR Function \(taken) already exists"
            }
        }
        let bytes = all.reduce(library.text.bytes.count) { $0 + $1.text.bytes.count }
        guard bytes <= Self.bytesMax else { return "OOM functions are limited to 16 MiB in total" }
        if let known { all.remove(at: known) }
        all.append(library)
        makeIndex()
        return nil
    }

    public mutating func remove(_ name: [UInt8]) -> Bool {
        guard let place = all.firstIndex(where: { $0.name == name }) else { return false }
        all.remove(at: place)
        makeIndex()
        return true
    }

    public mutating func removeAll() {
        all = []
        byFunction = [:]
    }

    private mutating func makeIndex() {
        byFunction = [:]
        for (place, library) in all.enumerated() {
            for (number, function) in library.functions.enumerated() {
                byFunction[Self.folded(function.name)] = (place, number)
            }
        }
    }
}

extension FunctionLibrary {
    /// Runs a library's text, which registers its functions. That takes microseconds; `slicesMax`
    /// ends a text that loops.
    public static func read(
        _ text: [UInt8], countedIn memory: ClientMemory, slicesMax: Int = 40
    ) -> Result<FunctionLibrary, ScriptHeader.Mistake> {
        func failure(_ text: String) -> Result<FunctionLibrary, ScriptHeader.Mistake> {
            .failure(ScriptHeader.Mistake(text))
        }
        guard text.count <= ScriptLimits.textBytesMax else {
            return failure("ERR a library must be at most 1 MiB")
        }
        let header: ScriptHeader
        switch ScriptHeader.read(text, isLibrary: true) {
        case .success(let read): header = read
        case .failure(let mistake): return failure("ERR " + mistake.text)
        }
        guard let name = header.name else { return failure("ERR Library name was not given") }
        guard ScriptHeader.isName(name) else {
            return failure(
                "ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one character long"
            )
        }
        let digits = ScriptMachine.name(of: text)
        guard
            let machine = ScriptMachine(
                owner: .system, forgotten: -1, countedIn: memory)
        else { return failure("\(RedisError.outOfRoom)") }
        machine.begin(digits, version: 2)
        machine.call(function: [])
        machine.beginSlice()
        var event = unsafe machine.run(text)
        for _ in 0..<slicesMax {
            guard case .rests = event else { break }
            machine.beginSlice()
            event = machine.run()
        }
        guard case .ended = event else { return failure("ERR FUNCTION LOAD timeout") }
        var parser = RESPReplyParser()
        parser.feed(machine.reply)
        guard case .reply(let reply) = parser.nextReply() else {
            return failure("ERR the library could not be read")
        }
        if case .error(let why) = reply { return failure(String(decoding: why, as: UTF8.self)) }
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
                name: Array(name.utf8), text: ScriptText(digits, text, header),
                functions: functions.sorted { $0.name.lexicographicallyPrecedes($1.name) }))
    }
}

extension FunctionLibraries {
    /// FUNCTION LIST
    public func list(_ words: RESPArguments, into out: inout RESPWriter) {
        var showsText = false
        var pattern: Int?
        var place = 2
        while place < words.count {
            if !showsText, words[place].equalsOption("withcode") {
                showsText = true
            } else if pattern == nil, words[place].equalsOption("libraryname") {
                guard place + 1 < words.count else {
                    return out.writeError("ERR library name argument was not given")
                }
                place += 1
                pattern = place
            } else {
                return out.error("ERR Unknown argument ", word: words[place])
            }
            place += 1
        }
        let libraries = all.filter { library in
            guard let pattern else { return true }
            let name = library.name
            return words[pattern].count <= 1024
                && Glob.matches(words[pattern], name.bytes, ignoringCase: true)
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
