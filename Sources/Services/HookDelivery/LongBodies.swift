import Machine
import Pools

/// Limits the long bodies of webhooks, from the read on a key's shard to the receiver's reply.
///
/// Each webhook gets a copy of a value, and keeps it for as long as its receiver takes. Without this
/// limit, one user's write could fill client memory several times over.
public final class LongBodies: Sendable {
    /// The room of one body. It is free again when the last reference to it ends.
    public final class Room: Sendable {
        private let bodies: LongBodies
        private let receiver: Tenant
        private let bytes: Int

        fileprivate init(in bodies: LongBodies, for receiver: Tenant, bytes: Int) {
            self.bodies = bodies
            self.receiver = receiver
            self.bytes = bytes
        }

        deinit { bodies.pool.withLock { [bytes, receiver] in $0.release(bytes, from: receiver) } }

        /// Room for the rendered body, to replace this one. It is never refused, because the work
        /// of rendering is done.
        func replacement(ofBytes bytes: Int) -> Room {
            bodies.pool.withLock { $0.forceAcquire(bytes, for: receiver) }
            return Room(in: bodies, for: receiver, bytes: bytes)
        }
    }

    /// Its tenants are the receivers, so that a silent one leaves room for the others.
    private let pool: Guarded<Pool>

    init(clientBytesMax: Int) { pool = Guarded(Pool(.hookQueue, capacity: clientBytesMax / 4)) }

    /// nil: the body must wait. One at a time is sent however long it is.
    func reserve(bytes: Int, forURL url: [UInt8]) -> Room? {
        let receiver = Tenant.user(named: url)
        let isReserved = pool.withLock { pool in
            guard pool.count == 0 || pool.hasCapacity(bytes, for: receiver, isIndivisible: true)
            else { return false }
            pool.forceAcquire(bytes, for: receiver)
            return true
        }
        return isReserved ? Room(in: self, for: receiver, bytes: bytes) : nil
    }
}
