import Buffers
import Keyspace
import Machine
import RedisCommands
import Safety
import Synchronization
import Wire

/// What a command runs: a script, or a function of a library.
struct FoundScript {
    let text: ScriptText
    let function: FunctionLibrary.Function?

    var mayWrite: Bool { function?.mayWrite ?? text.header.mayWrite }
    var allowsOOM: Bool { function?.allowsOOM ?? text.header.allowsOOM }
}

/// One shard's way to the node's scripts, and its idle interpreters. See docs/guides/scripts.md.
struct ShardScripts {
    let shared: Immortal<SharedRedisState>
    private var machines = IdleMachines()
    /// The script that was asked for last, and the value of `Scripts.generation` at that time.
    private var last: (text: ScriptText, generation: Int)?

    init(_ shared: Immortal<SharedRedisState>) { self.shared = shared }

    /// Whether a script has run so long that commands for its keys are refused instead of waiting.
    var hasOverdueScript: Bool { shared.value.scripts.overdue.load(ordering: .relaxed) > 0 }

    private var generation: Int { shared.value.scripts.generation.load(ordering: .relaxed) }

    // MARK: Texts

    /// Fails if the command's arguments are malformed, or if its script is unknown.
    mutating func validate(_ command: RESPCommand, _ arguments: RESPArguments) -> Result<
        FoundScript, ScriptHeader.Failure
    > {
        if let error = Self.keyCountError(command, arguments) { return .failure(.init("\(error)")) }
        return find(command, arguments)
    }

    private static func keyCountError(_ command: RESPCommand, _ arguments: RESPArguments)
        -> StaticString?
    {
        guard let count = RESPNumber.parseInteger(arguments[2]) else {
            return command.callsFunction ? "ERR Bad number of keys provided" : RedisError.notInteger
        }
        if count > arguments.count - 3 {
            return "ERR Number of keys can't be greater than number of args"
        }
        if count < 0 { return "ERR Number of keys can't be negative" }
        return nil
    }

    /// Whether a command runs a script that is not declared read-only.
    mutating func runsWritingScript(_ command: RESPCommand, _ arguments: RESPArguments) -> Bool {
        guard command.mayWriteByScript else { return false }
        guard case .success(let found) = find(command, arguments) else { return true }
        return found.mayWrite
    }

    private mutating func find(_ command: RESPCommand, _ arguments: RESPArguments) -> Result<
        FoundScript, ScriptHeader.Failure
    > {
        guard command.callsFunction else {
            return text(of: command, arguments).map { FoundScript(text: $0, function: nil) }
        }
        let name = Array(arguments[1])
        let found = shared.value.scripts.libraries.withLock { $0.findFunction(name) }
        guard let (library, function) = found else {
            return .failure(.init("ERR Function not found"))
        }
        return .success(FoundScript(text: library.text, function: function))
    }

    /// The script that a command names or contains. The last script is cached, because clients
    /// often repeat it.
    mutating func text(of command: RESPCommand, _ arguments: RESPArguments) -> Result<
        ScriptText, ScriptHeader.Failure
    > {
        let argument = arguments[1]
        if let last, last.generation == generation {
            let bytes = command.namesScript ? last.text.name.digits : last.text.bytes
            if argument.equals(bytes.bytes) { return .success(last.text) }
        }
        let found: Result<ScriptText, ScriptHeader.Failure>
        if !command.namesScript {
            found = cache(Array(argument), isLoaded: false)
        } else if let name = ScriptName(argument), let text = text(named: name) {
            found = .success(text)
        } else {
            found = .failure(.init("NOSCRIPT No matching script. Please use EVAL."))
        }
        if case .success(let text) = found { last = (text, generation) }
        return found
    }

    private func text(named name: ScriptName) -> ScriptText? {
        shared.value.scripts.texts.withLock { $0.find(name) }
    }

    func cache(_ bytes: [UInt8], isLoaded: Bool) -> Result<ScriptText, ScriptHeader.Failure> {
        guard bytes.count <= ScriptLimits.textBytesMax else {
            return .failure(.init("ERR a script must be at most 1 MiB"))
        }
        let name = ScriptMachine.sha1(of: bytes)
        if let known = text(named: name), !isLoaded { return .success(known) }
        let text: ScriptText
        switch ScriptHeader.parse(bytes) {
        case .success(let header): text = ScriptText(name: name, bytes: bytes, header: header)
        case .failure(let error): return .failure(.init("ERR " + error.text))
        }
        let dropped = shared.value.scripts.texts.withLock { $0.add(text, isLoaded: isLoaded) }
        if let dropped {
            if dropped > 0 { shared.value.scripts.generation.add(1, ordering: .relaxed) }
        } else if isLoaded {
            return .failure(
                .init("OOM the script cache is limited to 16 MiB; SCRIPT FLUSH empties it"))
        }
        return .success(text)
    }

    /// Whether a script locks the keys that it declares, and nothing else. A read-only script can
    /// restart if it needs more keys, unless it is part of a MULTI.
    mutating func locksOnlyDeclaredKeys(
        _ command: RESPCommand, _ arguments: RESPArguments, isAlone: Bool
    ) -> Bool {
        guard Self.keyCountError(command, arguments) == nil else { return true }
        if !isAlone, command == .eval || command == .evalRO {
            // Do not cache the script yet. It may never run, and SCRIPT EXISTS must not report it
            // before then.
            guard arguments[1].count <= ScriptLimits.textBytesMax else { return true }
            let bytes = Array(arguments[1])
            guard case .success(let header) = ScriptHeader.parse(bytes) else { return true }
            let name = ScriptMachine.sha1(of: bytes)
            let known = text(named: name) ?? ScriptText(name: name, bytes: bytes, header: header)
            return known.declaresKeys
        }
        // An earlier command of the same MULTI may load the script.
        guard case .success(let found) = find(command, arguments) else { return isAlone }
        if found.text.declaresKeys { return true }
        return isAlone && (!found.mayWrite || !command.mayWriteByScript)
    }

    // MARK: Interpreters

    /// nil: client memory is full.
    mutating func acquireMachine(for owner: Principal, countedIn memory: ClientMemory)
        -> ScriptMachine?
    {
        let generation = generation
        return machines.acquire(for: owner, generation: generation)
            ?? ScriptMachine(owner: owner, generation: generation, countedIn: memory)
    }

    mutating func release(_ machine: ScriptMachine) { machines.release(machine) }

    mutating func freeIdleMachines() { machines = IdleMachines() }
}

extension RESPState {
    /// Whether a script's arguments are well formed and its text is known; if not, the error has
    /// been written.
    mutating func validateScript(_ command: RESPCommand, _ arguments: RESPArguments) -> Bool {
        guard case .failure(let error) = scripts.validate(command, arguments) else { return true }
        out.writeError("", error.text)
        return false
    }
}

extension RedisError {
    static var busyScript: StaticString {
        "BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE."
    }
}

extension RESPCommand {
    var callsFunction: Bool { self == .fcall || self == .fcallRO }

    /// Whether the command can write records other than its keys in the selected table. A script
    /// may run it only with everything locked.
    var writesUnnamedRecords: Bool {
        self == .flushall || self == .flushdb || self == .copy || self == .move
    }
}
