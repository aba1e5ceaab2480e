import Glibc

/// Finds out at start which driver works with this kernel, sandbox and configuration.
///
/// Being able to create a ring says little: some sandboxes refuse single operations. So the probe
/// does what the shard will do, with the same code: it sets up a whole driver, receives a byte
/// through a provided buffer, and sends one back.
public enum IOProbe {
    public enum Choice: Sendable {
        case uring(IOFeatures)
        case epoll(reason: String)

        public var name: String { if case .uring = self { "uring" } else { "epoll" } }
    }

    /// Tries io_uring with all unmasked features, then without those of Linux 6.0 and 6.1. Falls
    /// back to epoll.
    public static func chooseDriver(allowed: IOFeatures) -> Choice {
        let newest: IOFeatures = [.deferTaskrun, .singleIssuer]
        var lastError: SystemError? = nil
        for features in [allowed, allowed.subtracting(newest)] {
            do throws(SystemError) {
                return .uring(try testUring(features))
            } catch {
                lastError = error
                // Retry with fewer features only if the kernel rejected an unknown flag.
                if error.code != EINVAL { break }
            }
        }
        return .epoll(reason: lastError.map { "\($0)" } ?? "io_uring is masked")
    }

    /// Runs a driver through one exchange on a socket pair of its own. Returns the features
    /// that it has used.
    @discardableResult
    public static func testUring(_ features: IOFeatures) throws(SystemError) -> IOFeatures {
        let limits = DriverLimits(
            socketsMax: 1, receiveBufferCount: 4, receiveBufferBytes: 4096, batchMax: 8)
        let waker = try Waker.make()
        defer { waker.close() }
        let driver = try Driver.makeUring(limits: limits, features: features, waker: waker)
        defer { unsafe driver.destroy() }
        var pair: [Int32] = [-1, -1]
        guard unsafe socketpair(AF_UNIX, Int32(SOCK_STREAM.rawValue), 0, &pair) == 0 else {
            throw SystemError("socketpair", errno, hint: "raise ulimit -n")
        }
        defer { close(pair[1]) }
        var byte: UInt8 = 0x2a
        _ = unsafe write(pair[1], &byte, 1)
        driver.adoptSocket(0, fd: pair[0])
        driver.startReceiving(0)
        try expectCompletion(.received, from: driver)
        var received = false
        let sent = unsafe withUnsafePointer(to: byte) { unsafe driver.send(0, $0, count: 1) }
        if !sent { try expectCompletion(.sent, from: driver) }
        received = unsafe read(pair[1], &byte, 1) == 1
        guard received else {
            throw SystemError("io_uring send", EIO, hint: "start with --io epoll")
        }
        return driver.features
    }

    private static func expectCompletion(
        _ kind: Completion.Kind, from driver: Driver
    ) throws(SystemError) {
        /// The timeout keeps startup from hanging in a sandbox that silently drops operations.
        let waitMs: UInt64 = 500
        let batch = unsafe driver.waitForCompletions(timeoutMs: waitMs)
        for index in 0..<batch.count {
            let completion = unsafe batch[index]
            if completion.kind == kind { return }
            if completion.result < 0 {
                throw SystemError(
                    "io_uring \(kind)", -completion.result, hint: "start with --io epoll")
            }
        }
        throw SystemError("io_uring \(kind)", ETIMEDOUT, hint: "start with --io epoll")
    }
}
