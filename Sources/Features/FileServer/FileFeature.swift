@_spi(Runtime) public import FeatureKit
import ShardRuntime

/// Serves files over HTTP and FTP.
public enum FileFeature: Feature {
    public static func declare(in server: inout Declarations) {
        FileRoutes.declare(in: &server)
        server.onEachShard { attach(to: &$0) }
        FTPSettings.declare(in: &server)
    }

    private static func attach(to shard: inout Shard) {
        shard.extensions.observe(.recordsArrived, with: FileTable.startStoreIfFilesExist)
        shard.extensions.observe(.membersChanged, with: FileTable.updateReplicas)
        shard.extensions.observe(.mapChanged, with: FileTable.updateReplicas)
    }
}
