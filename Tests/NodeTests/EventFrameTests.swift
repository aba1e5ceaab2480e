import Safety
import Testing

@testable import Live
@testable import ShardRuntime

@Suite struct `Frames` {
    @Test func `what a crowd needed is freed once it was not needed for a while`() {
        let pool = Immortal(FramePool())
        var freed = 0
        for size in [100, 1000] {
            let frames = (0..<300).map { _ in Frame(in: pool, capacity: size) { _ in } }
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

    @Test func `frames that are needed again and again stay`() {
        let pool = Immortal(FramePool())
        var freed = 0
        for _ in 0..<10 {
            var frames = (0..<100).map { _ in Frame(in: pool, capacity: 100) { _ in } }
            frames.removeAll()
            _ = pool.unsafeValue.freeUnusedFrames(limit: 1000, freed: &freed)
        }
        #expect(freed == 0)
        _ = pool.unsafeValue.freeUnusedFrames(limit: 1000, freed: &freed)
        #expect(freed > 80 && freed < 100)
    }
}
