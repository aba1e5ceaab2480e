struct LongCommandQueue {
    /// Long commands, which run in slices. Those that wait are in the order of their arrival.
    var longCommands: [LongCommand] = []
    /// How many commands at the start of `longCommands` are running.
    var runningLongCount = 0
    /// Which of them takes the next step. One step may fill a turn, so the next turn goes on here.
    var nextLongIndex = 0
}
