/// Why an operation on files is refused. Each protocol has its own code for each case.
public enum FileFailure: Error, Sendable, Equatable {
    case notFound, isFolder, notFolder, exists, notEmpty, changed, badOffset, badPath
    case signedOut, forbidden(String)
    case tooLarge, overQuota, diskFull, noCapacity(String)
    /// It may work later.
    case unavailable(String)

    public var message: String {
        switch self {
        case .notFound: "There is no such file or folder"
        case .isFolder: "This is a folder, not a file"
        case .notFolder: "A part of the path is a file, not a folder"
        case .exists: "A file or folder with this name exists"
        case .notEmpty: "The folder is not empty"
        case .changed: "The file does not meet the precondition, or has just changed"
        case .badOffset:
            "The offset is beyond the end of the file, or of the interrupted upload on this node"
        case .badPath:
            "A path must be at most 1023 bytes of UTF-8, and a name 255; a name must not be . or .., or contain a backslash or control character"
        case .signedOut: "The login has ended: log in again"
        case .tooLarge: "The file is larger than --max-file allows"
        case .overQuota: "The folder would exceed --file-quota: delete files"
        case .diskFull: "The node's disk has no space for files"
        case .forbidden(let message), .noCapacity(let message), .unavailable(let message): message
        }
    }
}
