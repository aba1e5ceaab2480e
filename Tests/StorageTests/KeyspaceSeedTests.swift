import Glibc
import Testing

@testable import Storage

/// A directory of one test, gone with it.
private struct Folder: ~Copyable {
    let path: String

    init() {
        var template = Array(
            ("/tmp/needletail-seed-" + String(repeating: "X", count: 6)).utf8CString)
        _ = mkdtemp(&template)
        path = String(decoding: template.dropLast().map { UInt8(bitPattern: $0) }, as: UTF8.self)
    }

    deinit {
        unlink(path + "/hash-seed")
        rmdir(path)
    }

    func writeSeed(_ bytes: [UInt8]) {
        let fd = open(path + "/hash-seed", O_WRONLY | O_CREAT | O_TRUNC, 0o600)
        defer { close(fd) }
        _ = write(fd, bytes, bytes.count)
    }
}

@Suite("The seed of the keys' hashes") struct KeyspaceSeedTests {
    @Test func `a start hashes as the one before it did, and another node in its own way`() throws {
        let folder = Folder()
        let seed = try KeyspaceSeed.loadOrCreate(in: folder.path)
        #expect(try KeyspaceSeed.loadOrCreate(in: folder.path) == seed)
        var status = stat()
        #expect(stat(folder.path + "/hash-seed", &status) == 0)
        #expect(status.st_mode & 0o7777 == 0o600)
        let another = Folder()
        #expect(try KeyspaceSeed.loadOrCreate(in: another.path) != seed)
    }

    @Test func `a damaged seed is made anew: nothing stored depends on it`() throws {
        let folder = Folder()
        for damage: [UInt8] in [
            [], [1, 2, 3], Array("NTLSEED1".utf8), Array(repeating: 7, count: 99),
        ] {
            folder.writeSeed(damage)
            let seed = try KeyspaceSeed.loadOrCreate(in: folder.path)
            #expect(try KeyspaceSeed.loadOrCreate(in: folder.path) == seed)
        }
    }
}
