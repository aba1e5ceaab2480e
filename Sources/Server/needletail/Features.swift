import AdminAPI
import DurableStreams
import FileServer
import HTTPServer
import Live
import Node
import OutboxRunner
import RedisServer
import ShardRuntime
import Sockets

/// The features of this server. To build it without one, delete its lines here and in Package.swift.
/// Live and HTTPServer must stay, because other features use them.
let features: [any ShardModule.Type] = [
    // The three servers come first, because the other features register with them.
    LiveFeature.self,
    HTTPFeature.self,
    RedisFeature.self,

    AdminFeature.self,
    DurableStreamsFeature.self,
    FileFeature.self,
    OutboxFeature.self,
    SocketFeature.self,
]
