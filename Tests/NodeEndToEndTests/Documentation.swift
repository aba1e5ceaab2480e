import TestClient

/// A page of the project's documentation, for tests that hold it to what the server does.
func documentation(_ name: String) -> String? {
    let root = #filePath.split(separator: "/").dropLast(3).joined(separator: "/")
    return contents("/\(root)/docs/\(name)")
}
