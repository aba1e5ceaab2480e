import Live
import Safety
import Testing
import Wire

@Suite struct `Frames` {
    @Test func `what a crowd needed is freed once it was not needed for a while`() {
        let pool = Immortal(FramePool())
        var freed = 0
        for size in [100, 1000] {
            let frames = (0..<300).map { _ in Frame.make(in: pool, capacity: size) { _ in } }
            withExtendedLifetime(frames) {}
        }
        let none = pool.unsafeValue.freeUnusedFrames(limit: 1000, freed: &freed)
        #expect(!none && freed == 0, "all of them were in use since the last look")
        let some = pool.unsafeValue.freeUnusedFrames(limit: 500, freed: &freed)
        #expect(some && freed == 500)
        let rest = pool.unsafeValue.freeUnusedFrames(limit: 1000, freed: &freed)
        let more = pool.value.hasSurplusFrames
        // 4 KiB of each size stay, and half a megabyte of one was kept at all.
        #expect(!rest && !more && freed > 530 && freed < 560)
    }

    @Test func `a frame is used again only after its last reference has ended`() {
        let pool = Immortal(FramePool())
        var kept: Frame? = Frame.make(in: pool, capacity: 100) { $0.write("first") }
        let identity = ObjectIdentifier(kept!)
        Frame.recycle(kept!)
        let second = Frame.make(in: pool, capacity: 100) { $0.write("second") }
        #expect(second !== kept && kept?.count == 5)

        let bytesOfTwo = pool.value.bytesInUse
        Frame.recycle(kept.take()!)
        let bytesOfOne = pool.value.bytesInUse
        let third = Frame.make(in: pool, capacity: 100) { $0.write("the third") }
        #expect(2 * bytesOfOne == bytesOfTwo)
        #expect(ObjectIdentifier(third) == identity && third.count == 9 && second.count == 6)
    }

    @Test func `frames that are needed again and again stay`() {
        let pool = Immortal(FramePool())
        var freed = 0
        for _ in 0..<10 {
            var frames = (0..<100).map { _ in Frame.make(in: pool, capacity: 100) { _ in } }
            frames.removeAll()
            _ = pool.unsafeValue.freeUnusedFrames(limit: 1000, freed: &freed)
        }
        #expect(freed == 0)
        _ = pool.unsafeValue.freeUnusedFrames(limit: 1000, freed: &freed)
        #expect(freed > 80 && freed < 100)
    }
}
