import RedisCommands

struct ShardScripts {
    /// Interpreters that are ready for a script.
    var machines = IdleMachines()
    /// The script that was asked for last, and the value of `Scripts.generation` at that time.
    var lastScript: (ScriptText, Int)? = nil
}
