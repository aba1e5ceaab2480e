// swift-tools-version: 6.0

import PackageDescription

let package = Package(
    name: "Needletail",
    platforms: [.iOS(.v16), .macOS(.v13)],
    products: [.library(name: "Needletail", targets: ["Needletail"])],
    targets: [
        .target(name: "Needletail"),
        .testTarget(name: "NeedletailTests", dependencies: ["Needletail"]),
    ]
)
