import HTTPAPI
import HTTPServer
public import Machine
public import Options
import Pools
public import ShardRuntime

/// Serves files over HTTP and FTP.
public struct FileFeature: Feature {
    private let ftp: FTPSettings

    public init(_ configuration: Configuration, shardCount: Int, log: Logger) throws {
        ftp = try FTPSettings(configuration)
    }

    public func attach(to shard: inout Shard) {
        shard[.routes].serve(.file, with: FileRoutes.serveFile)
        shard[.routes].serve(.filePiece, with: FileRoutes.servePiece)
        shard[.routes].acceptUploads(below: "/file/")
        shard.extensions.acceptConnections(from: .ftp) {
            FTPSession.begin($0, settings: ftp, on: &$1)
        }
        shard.extensions.registerEvictablePool(ftp.ports, named: .ftpPorts)
        shard.extensions.observe(.recordsArrived, with: FileTable.openIfUsed)
        shard.extensions.observe(.membersChanged, with: FileTable.updateReplicas)
        shard.extensions.observe(.mapChanged, with: FileTable.updateReplicas)
    }
}
