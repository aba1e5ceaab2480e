import HTTPAPI
public import Machine
public import Node
public import Options
import Pools

/// Serves files over HTTP and FTP.
public struct FileFeature: Feature {
    private let ftp: FTPSettings

    public init(_ configuration: Configuration, log: Logger) throws {
        ftp = try FTPSettings(configuration)
    }

    public func attach(to extensions: inout ExtensionPoints) {
        extensions.serve(.file, with: FileRoutes.serveFile)
        extensions.serve(.filePiece, with: FileRoutes.servePiece)
        extensions.acceptUploads(below: "/file/")
        extensions.acceptConnections(from: .ftp) { FTPSession.begin($0, settings: ftp, on: &$1) }
        extensions.addPool(ftp.ports, named: .ftpPorts)
        extensions.observe(.recordsArrived, with: FileTable.openIfUsed)
        extensions.observe(.membersChanged, with: FileTable.updateReplicas)
        extensions.observe(.mapChanged, with: FileTable.updateReplicas)
    }
}
