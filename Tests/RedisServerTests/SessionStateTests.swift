import Cluster
import RedisServer
import Replication
import Testing

@Suite("CLIENT REPLY") struct DispatchModeTests {
    @Test func `SKIP mutes only the next command`() {
        var mode = DispatchMode()
        mode.skipNextReply()
        #expect(mode.isMuted && mode.needsSlowPath)
        mode.endMutedCommand()
        #expect(!mode.isMuted && !mode.needsSlowPath)
    }

    @Test func `a SKIP that is skipped mutes the command after it`() {
        var mode = DispatchMode()
        mode.skipNextReply()
        mode.skipNextReply()
        mode.endMutedCommand()
        #expect(mode.isMuted)
        mode.endMutedCommand()
        #expect(!mode.isMuted)
    }

    @Test func `OFF lasts until ON, also after a SKIP`() {
        var mode = DispatchMode()
        mode.mute()
        mode.skipNextReply()
        mode.endMutedCommand()
        #expect(mode.isMuted)
        mode.unmute()
        #expect(!mode.needsSlowPath)
    }

    @Test func `MONITOR does not show a postponed command twice`() {
        var mode = DispatchMode()
        mode.postponeCommand(wasMonitored: true)
        #expect(mode.needsSlowPath)
        #expect(mode.takeWasMonitored() == true)
        #expect(mode.takeWasMonitored() == false)
        #expect(!mode.needsSlowPath)
    }
}

@Suite("A delayed command") struct CommandDelayTests {
    @Test func `only the first pause needs somebody to end it`() {
        var delay = CommandDelay()
        #expect(delay.pause() == true)
        #expect(delay.pause() == false)
        #expect(delay.resume() == true)
        #expect(delay.resume() == false)
    }

    @Test func `the wait of a PUBLISH counts from its first try`() {
        var delay = CommandDelay()
        #expect(delay.holdsPublish(isTopicBusy: true, waitMs: 1000, at: 5000) == true)
        #expect(delay.holdsPublish(isTopicBusy: true, waitMs: 1000, at: 5999) == true)
        #expect(delay.holdsPublish(isTopicBusy: true, waitMs: 1000, at: 6000) == false)
        #expect(delay.holdsPublish(isTopicBusy: true, waitMs: 1000, at: 6001) == true)
    }

    @Test func `a PUBLISH goes on as soon as its topic has capacity`() {
        var delay = CommandDelay()
        #expect(delay.holdsPublish(isTopicBusy: true, waitMs: 1000, at: 0) == true)
        #expect(delay.pause() == true)
        #expect(delay.waitsToPublish)
        #expect(delay.holdsPublish(isTopicBusy: false, waitMs: 1000, at: 1) == false)
        #expect(!delay.waitsToPublish)
    }
}

@Suite("WAIT") struct ClusterWritesTests {
    private let all = Receipts(count: 2, others: 2)
    private let nobody = Receipts(count: 0, others: 2)

    @Test func `an overtaken read-modify-write counts no replica until the next write`() {
        var writes = ClusterWrites()
        writes.recordWrite(to: [], isReadModifyWrite: true)
        writes.leasesWereOvertaken(of: nil)
        writes.recordWrite(to: [], isReadModifyWrite: false)
        #expect(writes.confirm(all, wanted: 2) == 0)
        #expect(writes.confirm(all, wanted: 2) == 0)
        writes.recordWrite(to: [], isReadModifyWrite: false)
        #expect(writes.confirm(all, wanted: 2) == 2)
    }

    @Test func `a blind write, or one that a majority has, is not overtaken`() {
        var writes = ClusterWrites()
        writes.recordWrite(to: [], isReadModifyWrite: false)
        writes.leasesWereOvertaken(of: nil)
        writes.recordWrite(to: [], isReadModifyWrite: true)
        #expect(writes.confirm(all, wanted: 2) == 2)
        writes.leasesWereOvertaken(of: nil)
        #expect(writes.confirm(all, wanted: 2) == 2)
    }

    @Test func `the lease of another group does not matter`() {
        var writes = ClusterWrites()
        writes.recordWrite(to: GroupSet(group: 1), isReadModifyWrite: true)
        writes.leasesWereOvertaken(of: GroupSet(group: 2))
        #expect(writes.confirm(all, wanted: 2) == 2)
    }

    @Test func `the groups start anew only after a WAIT that succeeded`() {
        var writes = ClusterWrites()
        writes.recordWrite(to: GroupSet(group: 1), isReadModifyWrite: false)
        #expect(writes.confirm(nobody, wanted: 1) == 0)
        writes.recordWrite(to: GroupSet(group: 2), isReadModifyWrite: false)
        #expect(Array(writes.groups) == [1, 2])
        #expect(writes.confirm(all, wanted: 1) == 2)
        writes.recordWrite(to: GroupSet(group: 3), isReadModifyWrite: false)
        #expect(Array(writes.groups) == [3])
    }
}

@Suite("SAVE") struct SaveWaitersTests {
    @Test func `a client gets its reply once its own dump has ended`() {
        var saves = SaveWaiters()
        saves.add(10, waitingFor: 1)
        saves.add(20, waitingFor: 2)
        #expect(saves.takeTickets(ofDumpsThrough: 0) == [])
        #expect(saves.takeTickets(ofDumpsThrough: 1) == [10])
        #expect(saves.takeTickets(ofDumpsThrough: 2) == [20])
        #expect(saves.isEmpty)
    }
}
