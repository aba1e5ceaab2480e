import Accounts
import HTTPAPI
import Identity
import Machine
import Wire

extension Shard {
    /// Whether a connection has to wait until a worker has checked this token's signature.
    mutating func awaitsSignature(_ line: Line, ofToken raw: UnsafeRawBufferPointer) -> Bool {
        // More input has arrived, but the check is still in flight.
        if line.flags.contains(.awaitsSignature) { return true }
        // The request has already waited for the worker. If the worker's result was lost, the shard
        // checks the signature itself.
        if line.flags.contains(.signatureChecked) {
            line.flags.remove(.signatureChecked)
            return false
        }
        guard raw.count > 0, let checks = unsafe accounts.signatures else { return false }
        let token = unsafe raw.bytes
        guard
            let (keys, seen) = accounts.authenticator.keysToCheck(
                token, nowS: turn.wallMs / 1000)
        else { return false }
        line.flags.insert(.awaitsSignature)
        unsafe checks.pointee.check(token, by: keys, keysSeen: seen, for: line.number)
        return true
    }

    /// Collects the worker's results and resumes the requests that waited for them.
    mutating func takeCheckedSignatures() {
        guard let checks = unsafe accounts.signatures, var next = unsafe checks.pointee.drain()
        else { return }
        var count = 0
        while true {
            let following = unsafe next.pointee.next
            let place = unsafe UnsafeMutableRawPointer(next).assumingMemoryBound(
                to: SignatureJob.self)
            accounts.authenticator.add(
                unsafe place.pointee.token, isSigned: unsafe place.pointee.isSigned,
                keysSeen: unsafe place.pointee.keysSeen)
            resumeAfterSignature(unsafe place.pointee.line, isChecked: true)
            unsafe SignatureJob.free(place)
            count += 1
            guard let one = unsafe following else { break }
            unsafe next = unsafe one
        }
        for line in unsafe checks.pointee.end(count) {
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
