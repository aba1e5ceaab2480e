import Accounts
import Identity
import Replication
import Safety
import Wire

/// Accounts in a cluster. A name or an e-mail address must be unique. So only the write leader
/// writes an account, and only with a majority. The client gets its reply when the other nodes have
/// applied the change.
extension Shard {
    /// Writes an account, unless another node has changed it or has taken its e-mail address meanwhile.
    mutating func storeAccountInCluster(_ record: AccountRecord) {
        guard let service = accounts.service,
            let account = Account(encoded: record.value.bytes)
        else { return didStoreAccount(serial: record.serial, status: .serviceUnavailable) }
        let before = service.value.logins.account(named: account.name)
        acquireLeaseFromMajority { shard, hasMajority in
            let owner = account.email.flatMap {
                service.value.logins.account(named: service.value.logins.name(of: $0))
            }
            guard hasMajority, service.value.logins.account(named: account.name) == before,
                owner == nil || owner?.id == account.id
            else {
                shard.accounts.hasNoMajority = !hasMajority
                shard.didStoreAccount(serial: record.serial, status: .serviceUnavailable)
                shard.accounts.hasNoMajority = false
                return
            }
            shard.accounts.storedAsLeader.insert(record.serial)
            shard.pinLease()
            shard.storeAccountRecord(record)
        }
    }

    /// Sends the reply to an account request. A reply that reports a change waits for the other
    /// nodes.
    mutating func sendLoginReplyOnceReplicated(
        _ reply: LoginReply, for result: LoginResult, to caller: LoginCaller
    ) {
        switch result {
        case .busy where accounts.hasNoMajority:
            sendLoginReply(LoginReply(unavailable: Self.noMajority), to: caller)
        case .created, .changed, .signedUp, .user:
            afterReplicaAcks { shard, receipts in
                let unconfirmed = LoginReply(unavailable: Self.unconfirmed)
                shard.sendLoginReply(receipts.isMajority ? reply : unconfirmed, to: caller)
            }
        case .loggedOut, .notRenewed, .opened:
            afterReplicaAcks { shard, _ in shard.sendLoginReply(reply, to: caller) }
        default: sendLoginReply(reply, to: caller)
        }
    }
}
