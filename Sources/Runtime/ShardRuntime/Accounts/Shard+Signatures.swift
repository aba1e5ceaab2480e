import Accounts
import Safety
import Storage

extension Shard {
    /// Whether a connection has to wait until a worker has checked this token's signature.
    public mutating func mustWaitForSignatureCheck(_ connection: Connection, ofToken token: RawSpan)
        -> Bool
    {
        switch connection.signatureWait {
        case .none: break
        case .inFlight:
            // More input has arrived meanwhile.
            return true
        case .checked:
            // If the worker's result was lost, the shard checks the signature itself.
            connection.didUseSignatureCheck()
            return false
        }
        guard !token.isEmpty, let checks = accounts.signatures else { return false }
        guard
            let (keys, seen) = accounts.authenticator.keysForSignatureCheck(
                token, nowS: turn.wallMs / 1000, owners: store.owners)
        else { return false }
        connection.didSubmitSignatureCheck()
        unsafe checks.unsafeValue.submit(token, by: keys, keysSeen: seen, for: connection.number)
        return true
    }

    /// Collects the worker's results and resumes the requests that waited for them.
    mutating func collectSignatureChecks() {
        guard let checks = accounts.signatures, checks.value.hasFinished else { return }
        for check in unsafe checks.unsafeValue.takeFinished() {
            accounts.authenticator.recordSignatureCheck(
                of: check.token, isSigned: check.isSigned, keysSeen: check.keysSeen)
            resumeAfterSignatureCheck(connection: check.connection, isChecked: true)
        }
        for connection in unsafe checks.unsafeValue.takeWaitingConnections() {
            resumeAfterSignatureCheck(connection: connection, isChecked: false)
        }
    }

    private mutating func resumeAfterSignatureCheck(connection number: UInt32, isChecked: Bool) {
        let connection = transport.connection(number)
        guard connection.state == .open, connection.signatureWait == .inFlight else { return }
        connection.didAwaitSignatureCheck(isChecked: isChecked)
        makeRunnable(connection)
    }
}
