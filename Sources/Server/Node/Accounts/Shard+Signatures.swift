import Accounts
import HTTPAPI
import Identity
import Machine
import Safety
import Wire

extension Shard {
    /// Whether a connection has to wait until a worker has checked this token's signature.
    mutating func awaitsSignature(_ line: Line, ofToken token: RawSpan) -> Bool {
        // More input has arrived, but the check is still in flight.
        if line.flags.contains(.awaitsSignature) { return true }
        // The request has already waited for the worker. If the worker's result was lost, the shard
        // checks the signature itself.
        if line.flags.contains(.signatureChecked) {
            line.flags.remove(.signatureChecked)
            return false
        }
        guard !token.isEmpty, let checks = accounts.signatures else { return false }
        guard
            let (keys, seen) = accounts.authenticator.keysToCheck(
                token, nowS: turn.wallMs / 1000)
        else { return false }
        line.flags.insert(.awaitsSignature)
        checks.value.check(token, by: keys, keysSeen: seen, for: line.number)
        return true
    }

    /// Collects the worker's results and resumes the requests that waited for them.
    mutating func takeCheckedSignatures() {
        guard let checks = accounts.signatures, checks.value.hasFinished else { return }
        for check in checks.value.takeFinished() {
            accounts.authenticator.add(
                check.token, isSigned: check.isSigned, keysSeen: check.keysSeen)
            resumeAfterSignature(check.line, isChecked: true)
        }
        for line in checks.value.takeWaiting() {
            resumeAfterSignature(line, isChecked: false)
        }
    }

    private mutating func resumeAfterSignature(_ number: UInt32, isChecked: Bool) {
        let line = transport.line(number)
        guard line.state == .open, line.flags.contains(.awaitsSignature) else { return }
        line.flags.remove(.awaitsSignature)
        if isChecked { line.flags.insert(.signatureChecked) }
        makeRunnable(line)
    }
}
