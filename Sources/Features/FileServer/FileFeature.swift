import HTTPAPI
import HTTPServer
public import Machine
public import Options
import Pools
public import ShardRuntime

/// Serves files over HTTP and FTP.
public struct FileFeature: ShardModule {
    private let ftp: FTPSettings

    public init(_ configuration: Configuration, shardCount: Int, log: Logger) throws {
        ftp = try FTPSettings(configuration)
    }

    public func attach(to shard: inout Shard) {
        shard[.routes].register(.file, handler: FileRoutes.serveFile)
        shard[.routes].register(.filePiece, handler: FileRoutes.servePieceToPeer)
        shard[.routes].acceptUploads(below: "/file/")
        shard.extensions.acceptConnections(from: .ftp) {
            FTPSession.start($0, settings: ftp, on: &$1)
        }
        shard.extensions.registerEvictablePool(ftp.ports, named: .ftpPorts)
        shard.extensions.observe(.recordsArrived, with: FileTable.startStoreIfFilesExist)
        shard.extensions.observe(.membersChanged, with: FileTable.updateReplicas)
        shard.extensions.observe(.mapChanged, with: FileTable.updateReplicas)
    }
}
