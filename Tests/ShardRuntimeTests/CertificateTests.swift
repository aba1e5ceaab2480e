import Machine
import Foundation
import Options
import Subcommands
import Testing

@testable import ShardRuntime

@Suite("The node's certificate") struct CertificateTests {
    @Test func `ticket keys are replaced also while the files are unusable`() throws {
        let folder = NSTemporaryDirectory() + "needletail-" + UUID().uuidString
        defer { try? FileManager.default.removeItem(atPath: folder) }
        let files = ["--tls-cert", folder + "/cert.pem", "--tls-key", folder + "/key.pem"]
        guard case .cert(let request) = try read(["cert", "--out", folder]),
            case .serve(let configuration) = try read(files)
        else { throw CancellationError() }
        #expect(try CertCommand.run(request, p12Password: "") == 0)
        let certificates = try #require(
            try Certificates.open(configuration, log: Logger(level: .error, format: .text)))
        let first = certificates.context
        try FileManager.default.removeItem(atPath: folder + "/key.pem")
        certificates.refresh()
        #expect(certificates.context === first)
        certificates.refresh(nowS: Int64(time(nil)) + 13 * 3600)
        #expect(certificates.context !== first)
    }

    private func read(_ arguments: [String]) throws -> Invocation {
        try Invocation.parse(arguments, environment: { _ in nil })
    }
}
