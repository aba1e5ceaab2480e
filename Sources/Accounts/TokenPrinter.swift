import Glibc
import Identity
public import Machine
public import Options
import Storage

/// `needletail token`: signs a token as an application's backend does, beside a running node or without
/// one.
public enum TokenPrinter {
    /// The process's exit status. `clusterKey` reads the signing key of the cluster, if the node is in one.
    public static func run(_ request: TokenRequest, clusterKey: () throws(SystemError) -> [UInt8]?)
        -> Int32
    {
        do throws(SystemError) {
            return print(try sign(request, clusterKey: clusterKey) + [0x0A], to: 1) ? 0 : 1
        } catch {
            _ = print(Array("needletail: token: \(error)\n".utf8), to: 2)
            return 1
        }
    }

    public static func sign(
        _ request: TokenRequest, clusterKey: () throws(SystemError) -> [UInt8]?
    ) throws(SystemError) -> [UInt8] {
        let shared = request.secret == nil ? try clusterKey() : nil
        let key = if let shared { shared } else { try Self.key(request) }
        guard let signer = unsafe TokenSigner(key: key.span.bytes) else {
            throw SystemError("sign a token", EINVAL)
        }
        let made = ApplicationClaims.Made(
            subject: Array(request.subject.utf8),
            expiresAtS: (Clock.wallMs() + UInt64(request.lifetimeMs)) / 1000,
            read: request.read.map { $0.map { Array($0.utf8) } },
            write: request.write.map { $0.map { Array($0.utf8) } }, isAdmin: request.isAdmin)
        return signer.sign(made)
    }

    private static func key(_ request: TokenRequest) throws(SystemError) -> [UInt8] {
        // Only the node creates a key. A directory without one is the wrong directory.
        let path = request.directory + "/" + SigningKey.file.name
        if request.secret == nil, unsafe access(path, F_OK) != 0 {
            throw SystemError(
                "read \(path)", errno,
                hint: "start the node once, name its --dir, or set the JWT_SECRET that it has")
        }
        return try SigningKey.open(configured: request.secret, directory: request.directory)
    }

    private static func print(_ text: [UInt8], to descriptor: Int32) -> Bool {
        unsafe text.withUnsafeBytes { unsafe write(descriptor, $0.baseAddress, $0.count) }
            == text.count
    }
}
