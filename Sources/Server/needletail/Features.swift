import AdminAPI
import DurableStreams
import FileServer
import Node
import OutboxRunner
import Sockets

/// The features of this server. To build it without one, delete its lines here and in Package.swift.
let features: [any Feature.Type] = [
    OutboxFeature.self,
    FileFeature.self,
    DurableStreamsFeature.self,
    SocketFeature.self,
    AdminFeature.self,
]
