public import Keyspace
import Safety
import Storage

/// Users and topic lists have numbers that only this node knows, so a caller travels by their names.
extension Shard {
    /// How long a topic list outlives its flow, for the work that is still under way.
    private static var grantsSparedS: UInt64 { 60 }

    /// Adds a caller in a form that another node reads with `unpackCaller`. A revoked one travels as
    /// a client without a credential.
    package mutating func packCaller(_ caller: Caller, into packer: inout Packer) {
        let caller = store.isRevoked(caller) ? .nobody : caller
        store.packOwner(caller.principal, into: &packer)
        packer.put(caller.rights.rawValue)
        packer.put(caller.grants != 0)
        // The list of an expired token is empty, and so opens nothing.
        if caller.grants != 0 {
            packer.put(accounts.grants.topicList(numbered: caller.grants) ?? [])
        }
    }

    /// For a read, whose result the client's node holds back if the credential is revoked.
    /// nil: the bytes are malformed, or this node has too many users or topic lists.
    package mutating func unpackCaller(from unpacker: inout Unpacker, for flow: Flow) -> Caller? {
        let principal = store.unpackOwner(from: &unpacker)
        let rights = Caller.Rights(rawValue: unpacker.read(UInt32.self))
        let topics = unpacker.readFlag() ? Grants(packed: unpacker.readBytes()) : nil
        guard let principal, unpacker.isValid else { return nil }
        flow.user = principal
        guard let topics else { return Caller(principal, rights) }
        let registry = accounts.grants
        guard let grants = registry.retainedNumber(of: topics, nowS: UInt64(turn.wallMs / 1000))
        else { return nil }
        if !flow.grants.insert(grants).inserted { registry.release(grants) }
        return Caller(principal, rights, grants: grants)
    }

    /// Like `packCaller`, for a request that has an effect on the other node. It says up to which guard
    /// this node has found the credential valid.
    public mutating func packAuthor(_ caller: Caller, into packer: inout Packer) {
        packCaller(caller, into: &packer)
        packer.put(peers.guards.stamp)
    }

    /// Also nil if the other node may have accepted a revoked credential.
    public mutating func unpackAuthor(from unpacker: inout Unpacker, for flow: Flow) -> Caller? {
        guard let caller = unpackCaller(from: &unpacker, for: flow) else { return nil }
        return admitAuthor(caller, validAt: unpacker.readStamp())
    }

    /// Takes a caller that another node has found valid at `stamp` of the strong log. From here on,
    /// this node's revocations end it. nil: its user may have lost a credential since.
    mutating func admitAuthor(_ caller: Caller, validAt stamp: Stamp) -> Caller? {
        guard caller.isSignedIn else { return caller }
        let history = store.revocationHistory
        let admitted = caller.with(login: .unknown, checkedAt: history.count)
        let user = store.owners.identifier(of: caller.principal.rawValue)
        return history.mayHaveAgreedRevocation(of: user, after: stamp) ? nil : admitted
    }

    package mutating func releaseGrants(of flow: Flow) {
        for grants in flow.grants {
            let endS = UInt64(turn.wallMs / 1000) + Self.grantsSparedS
            accounts.grants.release(grants, notBeforeS: endS)
        }
        flow.grants = []
    }

    /// The number of a table, by its name. nil: it does not exist, or the node has too many tables.
    public mutating func tableNumber(named name: [UInt8], in space: Space, adding: Bool)
        -> TableNumber?
    {
        store.catalog.number(of: name.bytes, in: space, adding: adding)
    }
}
