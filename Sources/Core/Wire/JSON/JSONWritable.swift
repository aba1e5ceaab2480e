/// A value that `JSONText` can write as a field or as an element.
///
/// Bytes don't conform, because they may be a string or JSON already. Say which, with
/// `JSONText(string:)` or `JSONText(unchecked:)`.
public protocol JSONWritable {
    func appendJSON(to output: inout [UInt8])
}

extension JSONText: JSONWritable {
    public func appendJSON(to output: inout [UInt8]) { output += bytes }
}

extension String: JSONWritable {
    public func appendJSON(to output: inout [UInt8]) {
        output += LossyJSONString.quoted(Array(utf8))
    }
}

extension StaticString: JSONWritable {
    public func appendJSON(to output: inout [UInt8]) { description.appendJSON(to: &output) }
}

extension Bool: JSONWritable {
    public func appendJSON(to output: inout [UInt8]) { output += description.utf8 }
}

extension Double: JSONWritable {
    public func appendJSON(to output: inout [UInt8]) {
        output += (isFinite ? description : "null").utf8
    }
}

extension JSONWritable where Self: BinaryInteger {
    public func appendJSON(to output: inout [UInt8]) { output += description.utf8 }
}

extension Int: JSONWritable {}
extension Int64: JSONWritable {}
extension UInt: JSONWritable {}
extension UInt32: JSONWritable {}
extension UInt64: JSONWritable {}

extension Array: JSONWritable where Element: JSONWritable {
    public func appendJSON(to output: inout [UInt8]) {
        output.append(UInt8(ascii: "["))
        for (index, element) in enumerated() {
            if index > 0 { output.append(UInt8(ascii: ",")) }
            element.appendJSON(to: &output)
        }
        output.append(UInt8(ascii: "]"))
    }
}
