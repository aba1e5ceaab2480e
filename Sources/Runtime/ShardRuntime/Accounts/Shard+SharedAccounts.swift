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
    mutating func storeShared(_ record: AccountRecord) {
        guard let service = accounts.service,
            let account = Account(encoded: record.value.bytes)
        else { return accountStored(record.serial, .serviceUnavailable) }
        let before = service.value.logins.account(named: account.name)
        withMajority { shard, hasMajority in
            let owner = account.email.flatMap {
                service.value.logins.account(named: service.value.logins.name(of: $0))
            }
            guard hasMajority, service.value.logins.account(named: account.name) == before,
                owner == nil || owner?.id == account.id
            else {
                shard.accounts.lacksMajority = !hasMajority
                shard.accountStored(record.serial, .serviceUnavailable)
                shard.accounts.lacksMajority = false
                return
            }
            shard.accounts.storedAsLeader.insert(record.serial)
            shard.pinLease()
            shard.store(record)
        }
    }

    /// Sends the reply to an account request. A reply that reports a change waits for the other
    /// nodes.
    mutating func sendShared(_ reply: LoginReply, for answer: LoginResult, to caller: LoginCaller) {
        switch answer {
        case .busy where accounts.lacksMajority:
            send(LoginReply(unavailable: Self.noMajority), to: caller)
        case .created, .changed, .signedUp, .user:
            afterReceipts { shard, receipts in
                let unconfirmed = LoginReply(unavailable: Self.unconfirmed)
                shard.send(receipts.isMajority ? reply : unconfirmed, to: caller)
            }
        case .loggedOut, .notRenewed, .opened:
            afterReceipts { shard, _ in shard.send(reply, to: caller) }
        default: send(reply, to: caller)
        }
    }
}
