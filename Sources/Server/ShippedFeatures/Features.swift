import AdminAPI
import DurableStreams
public import FeatureKit
import FileServer
import OutboxRunner
import RedisServer
import Sockets

/// The features of `needletail`. To build it without one, delete its lines here and in Package.swift.
public let shippedFeatures: [any Feature.Type] = [
    RedisProtocol.self,
    AdminFeature.self,
    DurableStreamsFeature.self,
    FileFeature.self,
    OutboxFeature.self,
    SocketFeature.self,
]

/// RedisServer stands beside FeatureKit, so that an edit of one does not compile the other again.
private enum RedisProtocol: Feature {
    static func declare(in server: inout Declarations) {
        server.addServer { RedisFeature(log: $0) }
    }
}
