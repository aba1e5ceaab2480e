import Keyspace
import Machine
import RedisCommands
import Safety
import ShardRuntime
import Synchronization
import Wire

/// SCRIPT: the scripts that the node knows.
enum ScriptCommand {
    static func handleScriptCommand(
        _ arguments: RESPArguments, _ caller: Caller, into out: inout RESPWriter,
        on shard: inout Shard
    ) {
        guard let row = out.requireSubcommand(of: .script, arguments) else { return }
        switch row.name {
        case "load": loadScript(arguments, caller, into: &out, on: &shard)
        case "exists":
            out.beginArray(arguments.count - 2)
            for index in 2..<arguments.count {
                let name = ScriptName(arguments[index])
                let isKnown = shard[.redis].shared.scripts.texts.withLock { texts in
                    name.map { texts.contains($0) } ?? false
                }
                out.writeBoolean(isKnown)
            }
        case "flush":
            guard
                arguments.count == 2
                    || arguments.count == 3
                        && (arguments[2].equalsOption("sync") || arguments[2].equalsOption("async"))
            else { return out.writeError("ERR SCRIPT FLUSH only support SYNC|ASYNC option") }
            shard[.redis].shared.scripts.texts.withLock { $0.flush() }
            shard[.redis].shared.scripts.generation.add(1, ordering: .relaxed)
            out.writeOK()
        case "kill": killScript(isFunction: false, into: &out, on: &shard)
        default: out.writeHelp(for: .script)
        }
    }

    private static func loadScript(
        _ arguments: RESPArguments, _ caller: Caller, into out: inout RESPWriter,
        on shard: inout Shard
    ) {
        let text = Array(arguments[2])
        if let error = ScriptMachine.compileError(in: text) {
            return out.writeError("ERR Error compiling script (new function): ", error)
        }
        // A user's script can be evicted, like one from EVAL. Otherwise one user could fill the
        // shared cache.
        switch Scripting.cacheScript(text, isLoaded: !caller.isOrdinaryUser, on: &shard) {
        case .success(let known): out.writeBulk(known.name.digits)
        case .failure(let error):
            out.writeError("", error.text)
        }
    }

    /// Ends all running scripts that have not written. Each checks `kills` at the end of its slice.
    static func killScript(isFunction: Bool, into out: inout RESPWriter, on shard: inout Shard) {
        let running = shard[.redis].shared.scripts.running.load(ordering: .relaxed)
        let written = shard[.redis].shared.scripts.written.load(ordering: .relaxed)
        guard running > 0 else {
            return out.writeError("NOTBUSY No scripts in execution right now.")
        }
        let functions = shard[.redis].shared.scripts.runningFunctions.withLock { $0.count }
        if isFunction, functions == 0 { return out.writeError(Scripting.busyScript) }
        if !isFunction, functions >= running {
            return out.writeError(
                "BUSY Redis is busy running a script. You can only call FUNCTION KILL or SHUTDOWN NOSAVE."
            )
        }
        guard running > written else {
            return out.writeError(
                "UNKILLABLE Sorry the script already executed write commands against the dataset. You can either wait the script termination or kill the server in a hard way using the SHUTDOWN NOSAVE command."
            )
        }
        shard[.redis].shared.scripts.kills.add(1, ordering: .relaxed)
        out.writeOK()
    }
}
