public import Journal
import Machine

/// Why a node can't start from the files in its directory.
public struct LoadFailure: Error, CustomStringConvertible {
    public let description: String

    public init(_ text: String) { description = text }

    public init(_ failure: JournalFailure, in directory: String) {
        switch failure {
        case .damage(let damage): self.init("\(directory)/\(damage)")
        case .disk(let failure): self.init(failure, in: directory)
        }
    }

    public init(_ failure: DiskFailure, in directory: String) {
        let path = failure.path.isEmpty ? directory : "\(directory)/\(failure.path)"
        self.init(
            "cannot \(failure.call.rawValue) \(path): \(SystemError.message(for: failure.errno)); "
                + "check the disk and the permissions of the directory")
    }
}
