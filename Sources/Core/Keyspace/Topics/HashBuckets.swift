import Safety

protocol ChainLink: BitwiseCopyable {
    var next: SlotID<Self> { get set }
    var hash: UInt64 { get }
}

/// The heads of hash chains whose links lie in a slab.
struct HashBuckets<Link: ChainLink> {
    private var heads = [SlotID<Link>](repeating: .null, count: 16)

    /// The first link that may have this hash.
    @inline(__always)
    func first(forHash hash: UInt64) -> SlotID<Link> { heads[bucketIndex(forHash: hash)] }

    /// Adds a link that was just inserted into `links`.
    mutating func link(_ id: SlotID<Link>, in links: inout Slab<Link>) {
        if links.count > heads.count { grow(&links) }
        prepend(id, in: &links)
    }

    mutating func unlink(_ id: SlotID<Link>, in links: inout Slab<Link>) {
        let bucket = bucketIndex(forHash: links[id].hash)
        if heads[bucket] == id {
            heads[bucket] = links[id].next
            return
        }
        var before = heads[bucket]
        while links[before].next != id { before = links[before].next }
        links[before].next = links[id].next
    }

    @inline(__always)
    private func bucketIndex(forHash hash: UInt64) -> Int {
        Int(truncatingIfNeeded: hash ^ hash >> 32) & (heads.count - 1)
    }

    private mutating func prepend(_ id: SlotID<Link>, in links: inout Slab<Link>) {
        let bucket = bucketIndex(forHash: links[id].hash)
        links[id].next = heads[bucket]
        heads[bucket] = id
    }

    /// Doubles the table, and moves each link to its new chain.
    private mutating func grow(_ links: inout Slab<Link>) {
        let old = heads
        heads = Array(repeating: .null, count: old.count * 2)
        for var id in old {
            while id != .null {
                let next = links[id].next
                prepend(id, in: &links)
                id = next
            }
        }
    }
}
