import Buffers
import Journal
import Keyspace
import Machine
import RedisCommands
import Safety
import ShardRuntime
import Storage
import Synchronization
import Wire

/// FUNCTION: libraries of functions, which FCALL runs as EVAL runs scripts.
enum FunctionCommand {
    static func handleFunctionCommand(
        _ arguments: RESPArguments, into out: inout RESPWriter, on shard: inout Shard
    ) {
        guard let row = out.requireSubcommand(of: .function, arguments) else { return }
        let shared = shard[.redis].scripts.shared
        switch row.name {
        case "flush" where arguments.count > 3, "restore" where arguments.count > 4:
            let text = "ERR unknown subcommand or wrong number of arguments for '\(row.name)'."
            out.writeError("", text + " Try FUNCTION HELP.")
        case "load" where shared.value.isOverMemoryMax(shard.nodeState.metrics),
            "restore" where shared.value.isOverMemoryMax(shard.nodeState.metrics):
            out.writeError(
                RedisError.message(for: .outOfMemory, isInCluster: shard.store.isInCluster))
        case "load":
            let replaces = arguments.count == 4 && arguments[2].equalsOption("replace")
            guard arguments.count == 3 || replaces else {
                return out.writeError("ERR Unknown option given")
            }
            switch FunctionLibrary.load(
                Array(arguments[arguments.count - 1]), countedIn: shard.clientMemory)
            {
            case .success(let library):
                let isDone = shared.value.scripts.changeLibraries(in: &shard.store, into: &out) {
                    $0.add(library, replaces: replaces)
                }
                if isDone { out.writeBulk(library.name) }
            case .failure(let error): out.writeError("", error.text)
            }
        case "list":
            shared.value.scripts.libraries.withLock { $0 }.writeList(arguments, into: &out)
        case "delete":
            let name = Array(arguments[2])
            let isDone = shared.value.scripts.changeLibraries(in: &shard.store, into: &out) {
                $0.remove(name) ? nil : "ERR Library not found"
            }
            if isDone { out.writeOK() }
        case "flush":
            guard arguments.isFlush(withModeAt: 2) else {
                return out.writeError("ERR FUNCTION FLUSH only supports SYNC|ASYNC option")
            }
            let isDone =
                shared.value.scripts.libraryTexts.isEmpty
                || shared.value.scripts.changeLibraries(in: &shard.store, into: &out) {
                    $0.removeAll()
                    return nil
                }
            guard isDone else { return }
            shared.value.scripts.generation.add(1, ordering: .relaxed)
            out.writeOK()
        case "dump":
            out.writeBulk(RDBPayload.encode(libraries: shared.value.scripts.libraryTexts))
        case "restore":
            shared.value.scripts.restoreLibraries(arguments, in: &shard.store, into: &out)
        case "kill": shard[.redis].scripts.killScript(isFunction: true, into: &out)
        case "stats":
            let all = shared.value.scripts.libraries.withLock { $0.all }
            out.beginMap(2)
            out.writeBulk("running_script")
            shared.value.scripts.writeRunningFunction(at: shard.turn.nowMs, into: &out)
            out.writeBulk("engines")
            out.beginMap(1)
            out.writeBulk("LUA")
            out.beginMap(2)
            out.writeBulk("libraries_count")
            out.writeInteger(all.count)
            out.writeBulk("functions_count")
            out.writeInteger(all.reduce(0) { $0 + $1.functions.count })
        default: out.writeHelp(for: .function)
        }
    }

    /// Whether a subcommand of FUNCTION changes the libraries. Those run on `librariesShard`.
    static func changesLibraries(_ arguments: RESPArguments) -> Bool {
        let name = arguments[1]
        return name.equalsOption("load") || name.equalsOption("delete")
            || name.equalsOption("flush")
            || name.equalsOption("restore")
    }

    /// The shard that has the record of all libraries.
    static func librariesShard(in store: inout Store) -> Int {
        let name = StoredSetting.functionsName
        return store.shard(of: name.bytes, in: ReservedTable.settings)
    }
}

extension Scripts {
    /// The function that has run for the longest time.
    fileprivate func writeRunningFunction(at nowMs: UInt64, into out: inout RESPWriter) {
        let oldest = runningFunctions.withLock { all in
            all.values.min { $0.startedMs < $1.startedMs }
        }
        guard let oldest else { return out.writeNull() }
        out.beginMap(3)
        out.writeBulk("name")
        out.writeBulk(oldest.arguments[1])
        out.writeBulk("command")
        out.beginArray(oldest.arguments.count)
        for argument in oldest.arguments { out.writeBulk(argument) }
        out.writeBulk("duration_ms")
        out.writeInteger(max(0, Int(nowMs) - Int(oldest.startedMs)))
    }

    var libraryTexts: [[UInt8]] { libraries.withLock { $0.texts } }

    /// Changes a copy of the libraries, journals it, and then activates it. `body` returns an error
    /// to refuse the change. False: the error has been written.
    fileprivate func changeLibraries(
        in store: inout Store, into out: inout RESPWriter,
        _ body: (inout FunctionLibraries) -> String?
    ) -> Bool {
        var next = libraries.withLock { $0 }
        if let refusal = body(&next) {
            out.writeError("", refusal)
            return false
        }
        // Journal the record outside any transaction, because other clients can call the function
        // at once.
        let range = store.transactions.enter(0)
        defer { store.transactions.leave(for: range) }
        let name = RecordName(table: ReservedTable.settings, key: StoredSetting.functionsName)
        let status = store.writeInternalRecord(
            name, RDBPayload.encode(libraries: next.texts), isBytes: true)
        guard status.isStored else {
            out.writeError(RedisError.message(for: status, isInCluster: store.isInCluster))
            return false
        }
        store.commitPoint.reveal(upTo: store.keyspace.position)
        libraries.withLock { [next] in $0 = next }
        return true
    }

    fileprivate func restoreLibraries(
        _ arguments: RESPArguments, in store: inout Store, into out: inout RESPWriter
    ) {
        guard let texts = try? RDBPayload.decodeLibraries(arguments[2]) else {
            return out.writeError("ERR DUMP payload version or checksum are wrong")
        }
        let isFlushing = arguments.count == 4 && arguments[3].equalsOption("flush")
        let isReplacing = arguments.count == 4 && arguments[3].equalsOption("replace")
        guard
            arguments.count == 3
                || arguments.count == 4
                    && (isFlushing || isReplacing || arguments[3].equalsOption("append"))
        else {
            return out.writeError(
                "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE.")
        }
        var read: [FunctionLibrary] = []
        for text in texts {
            switch FunctionLibrary.load(text, countedIn: store.replyMemory.client) {
            case .success(let library): read.append(library)
            case .failure(let error): return out.writeError("", error.text)
            }
        }
        let isDone = changeLibraries(in: &store, into: &out) { all in
            if isFlushing { all.removeAll() }
            for library in read {
                if let refusal = all.add(library, replaces: isReplacing) {
                    // Redis prints the library's name without quotes in this error.
                    return refusal.filter { $0 != "'" }
                }
            }
            return nil
        }
        if isDone { out.writeOK() }
    }
}
