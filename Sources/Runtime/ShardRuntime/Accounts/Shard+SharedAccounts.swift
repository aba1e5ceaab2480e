import Accounts
import Identity
import Keyspace
import Safety
import Storage
import Synchronization

/// Accounts in a cluster. They are guards, and their names and e-mail addresses must be unique.
extension Shard {
    /// Writes an account, unless another node has changed it or has taken its e-mail address.
    ///
    /// Only shard 0 knows the addresses, and the record's shard decides. So the change is tried again
    /// if shard 0 has got any account in between.
    mutating func storeAccountInCluster(_ record: AccountRecord, replacing former: Account?) {
        guard let service = accounts.service, let account = Account(encoded: record.value.bytes),
            service.value.logins.account(named: account.name) == former
        else { return didStoreAccount(serial: record.serial, isStored: false) }
        let owner = account.email.flatMap {
            service.value.logins.account(named: service.value.logins.name(of: $0))
        }
        guard owner == nil || owner?.id == account.id else {
            return didStoreAccount(serial: record.serial, isStored: false)
        }
        let changesSeen = nodeState.accountChanges.load(ordering: .acquiring)
        let name = RecordName(table: record.table, key: record.key)
        changeGuard(name, by: nil, usesReserve: record.usesReserve) { shard, _ in
            let isCurrent = shard.nodeState.accountChanges.load(ordering: .acquiring) == changesSeen
            return (isCurrent ? .put(record.value) : .keep, isCurrent)
        } then: { shard, result in
            switch result {
            case .success(false): shard.storeAccountInCluster(record, replacing: former)
            case .success(true):
                // The service has got the account from the strong log, and perhaps a later change
                // with it, such as a ban. A success would put this older account back.
                let isLatest = service.value.logins.account(named: account.name) == account
                shard.didStoreAccountRecord(
                    serial: record.serial, failure: isLatest ? nil : .unconfirmed)
            case .failure(let failure):
                shard.didStoreAccountRecord(serial: record.serial, failure: failure)
            }
        }
    }

    /// Takes in another node's revocation of all logins, or of an application's tokens. Two nodes may
    /// revoke one user without knowing of each other, and the later record may end fewer tokens or be
    /// kept for less time. So the record is written again if it covers less than both.
    mutating func joinRevocation(_ encoded: [UInt8], into name: RecordName) {
        guard let id = Identifier(name.key.bytes),
            let end = EndedLogins.End(id, encoded: encoded.bytes)
        else { return }
        switch end {
        case .one, .renewed: break
        case .all(let user, let lastS):
            // Applying it twice would close the streams of newer logins.
            if lastS > accounts.authenticator.loggedOutS(of: user) { applyRevocation(end) }
            storeJoinedRevocation(name) { shard in
                let bothS = shard.accounts.authenticator.loggedOutS(of: user)
                return (.all(user: user, issuedUpToS: bothS), bothS + EndedLogins.End.allKeptS)
            }
        case .application(let revocation):
            applyRevocation(end)
            storeJoinedRevocation(name) { shard in
                let both = shard.accounts.authenticator.mergedWithExisting(revocation)
                return (.application(both), both.untilS)
            }
        }
    }

    /// `join` runs on the record's shard, in one step with the write.
    private mutating func storeJoinedRevocation(
        _ name: RecordName, join: @escaping (inout Shard) -> (EndedLogins.End, untilS: UInt64)
    ) {
        runOnShard(of: name) { shard in
            let (both, untilS) = join(&shard)
            let value = both.encoded
            let endMs = Int64(untilS) * 1000
            guard endMs > shard.turn.wallMs, shard.store.value(of: name) != value else { return }
            let status = shard.store.writeInternalRecord(name, value, expiry: .at(endMs))
            if status.isStored { return }
            shard.after(ms: 1000) { $0.storeJoinedRevocation(name, join: join) }
        }
    }

    /// The replies that this causes say what the cluster lacks.
    mutating func didStoreAccountRecord(serial: UInt64, failure: GuardFailure?) {
        switch failure {
        case .noMajority: accounts.clusterRefusal = Self.noMajority
        case .unconfirmed: accounts.clusterRefusal = Self.unconfirmed
        case .refused, .diskFailed, nil: break
        }
        didStoreAccount(serial: serial, isStored: failure == nil)
        accounts.clusterRefusal = nil
    }

    /// Sends the reply to an account request. A renewal is a plain write, and waits for the living
    /// nodes, so that they notice a second use of its refresh token.
    mutating func sendLoginReplyInCluster(
        _ reply: LoginReply, for result: LoginResult, to caller: LoginCaller
    ) {
        switch result {
        case .busy:
            sendLoginReply(accounts.clusterRefusal.map(LoginReply.init) ?? reply, to: caller)
        case .opened: afterReplicaAcks { shard, _ in shard.sendLoginReply(reply, to: caller) }
        default: sendLoginReply(reply, to: caller)
        }
    }
}
