import Accounts
import Safety
import Storage

extension Shard {
    /// Whether a connection has to wait until a worker has checked this token's signature.
    public mutating func mustWaitForSignatureCheck(_ connection: Connection, ofToken token: RawSpan)
        -> Bool
    {
        // More input has arrived, but the check is still in flight.
        if connection.flags.contains(.awaitsSignature) { return true }
        // The request has already waited for the worker. If the worker's result was lost, the shard
        // checks the signature itself.
        if connection.flags.contains(.signatureChecked) {
            connection.flags.remove(.signatureChecked)
            return false
        }
        guard !token.isEmpty, let checks = accounts.signatures else { return false }
        guard
            let (keys, seen) = accounts.authenticator.keysForSignatureCheck(
                token, nowS: turn.wallMs / 1000, owners: store.owners)
        else { return false }
        connection.flags.insert(.awaitsSignature)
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
        guard connection.state == .open, connection.flags.contains(.awaitsSignature) else { return }
        connection.flags.remove(.awaitsSignature)
        if isChecked { connection.flags.insert(.signatureChecked) }
        makeRunnable(connection)
    }
}
