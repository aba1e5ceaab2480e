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
        switch row.name {
        case "flush" where arguments.count > 3, "restore" where arguments.count > 4:
            let text = "ERR unknown subcommand or wrong number of arguments for '\(row.name)'."
            out.writeError("", text + " Try FUNCTION HELP.")
        case "load" where shard[.redis].shared.isOverMemoryMax(shard.nodeState.metrics),
            "restore" where shard[.redis].shared.isOverMemoryMax(shard.nodeState.metrics):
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
                guard
                    changeLibraries(into: &out, on: &shard, { $0.add(library, replaces: replaces) })
                else {
                    return
                }
                out.writeBulk(library.name)
            case .failure(let error): out.writeError("", error.text)
            }
        case "list":
            shard[.redis].shared.scripts.libraries.withLock { $0 }.writeList(arguments, into: &out)
        case "delete":
            let name = Array(arguments[2])
            let isDone = changeLibraries(into: &out, on: &shard) {
                $0.remove(name) ? nil : "ERR Library not found"
            }
            if isDone { out.writeOK() }
        case "flush":
            guard
                arguments.count == 2
                    || arguments.count == 3
                        && (arguments[2].equalsOption("sync") || arguments[2].equalsOption("async"))
            else { return out.writeError("ERR FUNCTION FLUSH only supports SYNC|ASYNC option") }
            let isDone =
                libraryTexts(on: shard).isEmpty
                || changeLibraries(into: &out, on: &shard) {
                    $0.removeAll()
                    return nil
                }
            guard isDone else { return }
            shard[.redis].shared.scripts.generation.add(1, ordering: .relaxed)
            out.writeOK()
        case "dump":
            out.writeBulk(RDBPayload.encode(libraries: libraryTexts(on: shard)))
        case "restore": restoreLibraries(arguments, into: &out, on: &shard)
        case "kill": ScriptCommand.killScript(isFunction: true, into: &out, on: &shard)
        case "stats":
            let all = shard[.redis].shared.scripts.libraries.withLock { $0.all }
            out.beginMap(2)
            out.writeBulk("running_script")
            writeRunningFunction(into: &out, on: shard)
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

    /// The function that has run for the longest time.
    private static func writeRunningFunction(into out: inout RESPWriter, on shard: borrowing Shard)
    {
        let oldest = shard[.redis].shared.scripts.runningFunctions.withLock { all in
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
        out.writeInteger(max(0, Int(shard.turn.nowMs) - Int(oldest.startedMs)))
    }

    // MARK: Loading

    static func libraryTexts(on shard: borrowing Shard) -> [[UInt8]] {
        shard[.redis].shared.scripts.libraries.withLock { $0.texts }
    }

    /// Whether a subcommand of FUNCTION changes the libraries. Those run on `librariesShard`.
    static func changesLibraries(_ arguments: RESPArguments) -> Bool {
        let name = arguments[1]
        return name.equalsOption("load") || name.equalsOption("delete")
            || name.equalsOption("flush")
            || name.equalsOption("restore")
    }

    /// The shard that has the record of all libraries.
    static func librariesShard(on shard: inout Shard) -> Int {
        let name = StoredSetting.functionsName
        return shard.store.shard(of: name.bytes, in: ReservedTable.settings)
    }

    /// Changes a copy of the libraries, journals it, and then activates it. `body` returns an error
    /// to refuse the change. False: the error has been written.
    private static func changeLibraries(
        into out: inout RESPWriter, on shard: inout Shard,
        _ body: (inout FunctionLibraries) -> String?
    ) -> Bool {
        var next = shard[.redis].shared.scripts.libraries.withLock { $0 }
        if let refusal = body(&next) {
            out.writeError("", refusal)
            return false
        }
        // Journal the record outside any transaction, because other clients can call the function
        // at once.
        let range = shard.store.transactions.enter(0)
        defer { shard.store.transactions.leave(for: range) }
        let isStored = unsafe StoredSetting.functionsName.withUnsafeBytes { name in
            unsafe RDBPayload.encode(libraries: next.texts).withUnsafeBytes { bytes in
                let key = unsafe Key(
                    ReservedTable.settings, name, hasher: shard.store.keyspace.hasher)
                let reach = unsafe shard.store.writeAccess(to: ReservedTable.settings, for: .admin)
                    .writableOwners(
                        at: name.bytes)
                let reply = unsafe shard.store.execute(
                    Command(
                        .put, key, by: Caller.admin.author, writableOwners: reach,
                        value: Value(.bytes, bytes)
                    ))
                guard reply.status == .created || reply.status == .updated else {
                    out.writeError(
                        RedisError.message(for: reply.status, isInCluster: shard.store.isInCluster))
                    return false
                }
                shard.store.commitPoint.reveal(upTo: reply.position)
                return true
            }
        }
        let libraries = next
        if isStored { shard[.redis].shared.scripts.libraries.withLock { $0 = libraries } }
        return isStored
    }

    private static func restoreLibraries(
        _ arguments: RESPArguments, into out: inout RESPWriter, on shard: inout Shard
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
            switch FunctionLibrary.load(text, countedIn: shard.clientMemory) {
            case .success(let library): read.append(library)
            case .failure(let error): return out.writeError("", error.text)
            }
        }
        let isDone = changeLibraries(into: &out, on: &shard) { all in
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
