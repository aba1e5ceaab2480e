import Keyspace
import Machine
import RedisCommands
import Safety
import Synchronization
import Wire

/// SCRIPT: the scripts that the node knows.
extension ShardScripts {
    func handleScriptCommand(
        _ arguments: RESPArguments, _ caller: Caller, into out: inout RESPWriter
    ) {
        guard let row = out.requireSubcommand(of: .script, arguments) else { return }
        switch row.name {
        case "load": loadScript(arguments, caller, into: &out)
        case "exists":
            out.beginArray(arguments.count - 2)
            for index in 2..<arguments.count {
                let name = ScriptName(arguments[index])
                let isKnown = shared.value.scripts.texts.withLock { texts in
                    name.map { texts.contains($0) } ?? false
                }
                out.writeBoolean(isKnown)
            }
        case "flush":
            guard arguments.isFlush(withModeAt: 2) else {
                return out.writeError("ERR SCRIPT FLUSH only support SYNC|ASYNC option")
            }
            shared.value.scripts.texts.withLock { $0.flush() }
            shared.value.scripts.generation.add(1, ordering: .relaxed)
            out.writeOK()
        case "kill": killScript(isFunction: false, into: &out)
        default: out.writeHelp(for: .script)
        }
    }

    private func loadScript(
        _ arguments: RESPArguments, _ caller: Caller, into out: inout RESPWriter
    ) {
        let text = Array(arguments[2])
        if let error = ScriptMachine.compileError(in: text) {
            return out.writeError("ERR Error compiling script (new function): ", error)
        }
        // A user's script can be evicted, like one from EVAL. Otherwise one user could fill the
        // shared cache.
        switch cache(text, isLoaded: !caller.isOrdinaryUser) {
        case .success(let known): out.writeBulk(known.name.digits)
        case .failure(let error): out.writeError("", error.text)
        }
    }

    /// Ends all running scripts that have not written. Each checks `kills` at the end of its slice.
    func killScript(isFunction: Bool, into out: inout RESPWriter) {
        let running = shared.value.scripts.running.load(ordering: .relaxed)
        let written = shared.value.scripts.written.load(ordering: .relaxed)
        guard running > 0 else {
            return out.writeError("NOTBUSY No scripts in execution right now.")
        }
        let functions = shared.value.scripts.runningFunctions.withLock { $0.count }
        if isFunction, functions == 0 { return out.writeError(RedisError.busyScript) }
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
        shared.value.scripts.kills.add(1, ordering: .relaxed)
        out.writeOK()
    }
}

extension RESPArguments {
    /// Whether the arguments end before `index`, or with SYNC or ASYNC there.
    func isFlush(withModeAt index: Int) -> Bool {
        count == index
            || count == index + 1
                && (self[index].equalsOption("sync") || self[index].equalsOption("async"))
    }
}
