import Glibc
import Journal
import Keyspace
import Safety
import Storage
import Wire

/// DEBUG: the subcommands that the test suites of Redis and its clients need. For nodes that only
/// the local machine can reach.
extension Call {
    /// A longer sleep would stall the node's other clients.
    private static var sleepSMax: Double { 10 }
    private static var populatedMax: Int64 { 10_000_000 }

    func handleDebugCommand() {
        let name = String(decoding: arguments[1]).lowercased()
        switch (name, arguments.count) {
        case ("sleep", 3): sleep(seconds: RESPNumber.parseDouble(arguments[2]) ?? 0)
        case ("digest", 2): out.writeSimpleLine(digestOfAllKeys().text)
        case ("digest-value", 3...):
            out.beginArray(arguments.count - 2)
            for index in 2..<arguments.count {
                let record = unsafe uncheckedRecord(arguments[index])
                unsafe out.writeSimpleLine(
                    (record.map { unsafe digest(of: $0) } ?? ValueDigest()).text)
            }
        case ("object", 3): describeObject()
        case ("populate", 3...5): populateKeys()
        case ("protocol", 3): writeSampleReply(ofType: arguments[2])
        // These do nothing: the journal is always on, and the switches and encodings that they set
        // do not exist here.
        case ("reload", _), ("loadaof", 2), ("set-active-expire", 3),
            ("quicklist-packed-threshold", 3), ("log", 3), ("pause-cron", 3),
            ("set-disable-deny-scripts", 3), ("jmap", 2):
            out.writeOK()
        default:
            out.writeError(
                "ERR unknown subcommand or wrong number of arguments for '", quoting: arguments[1],
                tail: "'. Try DEBUG HELP.")
        }
    }

    private func sleep(seconds: Double) {
        usleep(UInt32(min(max(0, seconds), Self.sleepSMax) * 1_000_000))
        out.writeOK()
    }

    private func describeObject() {
        guard let record = unsafe uncheckedRecord(arguments[2]) else {
            return out.writeError("ERR no such key")
        }
        let idleS = unsafe max(0, (store.wallMs - record.timestamp) / 1000)
        out.writeSimpleLine(
            unsafe "Value at:0x0 refcount:1 encoding:\(encoding(of: record)) serializedlength:\(record.valueCount) lru:0 lru_seconds_idle:\(idleS)"
        )
    }

    // MARK: Digests

    private func digestOfAllKeys() -> ValueDigest {
        var all = ValueDigest()
        for database in 0..<Int64(RESPDatabases.count) {
            guard let table = store.tables.number(ofDatabase: database) else { continue }
            var page = store.keyspace.beginListing(
                table, prefix: RawSpan(), after: RawSpan(), steps: .max)
            while let record = unsafe store.keyspace.nextRecord(&page, at: store.wallMs) {
                var one = ValueDigest(unsafe Array(record.key) + [UInt8(database)])
                unsafe one.append(digest(of: record))
                if unsafe record.expiresAt != 0 { one.append(ValueDigest("expires".utf8)) }
                all.addUnordered(one)
            }
        }
        return all
    }

    private func digest(of record: Record) -> ValueDigest {
        var all = ValueDigest()
        switch unsafe store.redisValue(of: record) {
        case nil: break
        case .stream(let stream):
            stream.forEachEntry { id, parts in
                for part in [id.packed] + parts { all.append(ValueDigest(part)) }
                return true
            }
        case .string(let bytes): all.append(ValueDigest(bytes))
        case .list(let elements): for element in elements { all.append(ValueDigest(element)) }
        case .set(let members): for member in members { all.addUnordered(ValueDigest(member)) }
        case .hash(let parts, _):
            for index in stride(from: 0, to: parts.count, by: 2) {
                var one = ValueDigest(parts[index])
                one.append(ValueDigest(parts[index + 1]))
                all.addUnordered(one)
            }
        case .sortedSet(let members):
            for member in members {
                var one = ValueDigest(member.member)
                one.append(ValueDigest("\(member.score)".utf8))
                all.addUnordered(one)
            }
        }
        return all
    }

    // MARK: POPULATE

    /// Creates the requested keys that belong to this shard.
    private func populateKeys() {
        guard let count = parseInteger(arguments[2]), count >= 0,
            count <= Self.populatedMax
        else { return out.writeError("ERR value is out of range") }
        let prefix = arguments.count > 3 ? Array(arguments[3]) : Array("key".utf8)
        var size: Int? = nil
        if arguments.count > 4 {
            guard let number = parseInteger(arguments[4]), number >= 0,
                number <= Int64(store.limits.valueBytesMax)
            else { return out.writeError("ERR value is out of range") }
            size = Int(number)
        }
        for number in 0..<count {
            let key = prefix + Array(":\(number)".utf8)
            var value = Array("value:\(number)".utf8)
            if let size {
                value = Array(value.prefix(size))
                value += repeatElement(0, count: size - value.count)
            }
            guard store.shard(of: key.bytes, in: context.table) == store.shard,
                !writableKeyExists(key.bytes)
            else { continue }
            guard put(key.bytes, kind: .bytes, bytes: value.bytes, event: .set) else { return }
        }
        out.writeOK()
    }

    // MARK: PROTOCOL

    /// An example of each type of RESP3.
    private func writeSampleReply(ofType name: RawSpan) {
        let isRESP3 = out.version == 3
        switch String(decoding: name).lowercased() {
        case "string": out.writeBulk("Hello World")
        case "integer": out.writeInteger(12345)
        case "double": out.writeDouble(3.141)
        case "bignum":
            let digits: StaticString = "1234567999999999999999999999999999999"
            guard isRESP3 else { return out.writeBulk(digits) }
            out.writeRaw("(")
            out.writeRaw(digits)
            out.endLine()
        case "null": out.writeNull()
        case "array":
            out.beginArray(3)
            for number in 0..<3 { out.writeInteger(number) }
        case "set":
            out.beginSet(3)
            for number in 0..<3 { out.writeInteger(number) }
        case "map":
            out.beginMap(3)
            for number in 0..<3 {
                out.writeInteger(number)
                writeBoolean(number == 1)
            }
        case "attrib":
            if isRESP3 {
                out.writeRaw("|1\r\n")
                out.writeBulk("key-popularity")
                out.beginArray(2)
                out.writeBulk("key:123")
                out.writeInteger(90)
            }
            out.writeBulk("Some real reply following the attribute")
        case "push":
            guard isRESP3 else {
                return out.writeError("ERR RESP2 is not supported by this command")
            }
            out.beginPush(2)
            out.writeBulk("server-cpu-usage")
            out.writeInteger(42)
            out.writeBulk("Some real reply following the push reply")
        case "true": writeBoolean(true)
        case "false": writeBoolean(false)
        case "verbatim": out.writeVerbatim("txt", "This is a verbatim\nstring")
        default:
            out.writeError(
                "ERR Wrong protocol type name. Please use one of the following: string|integer|double|bignum|null|array|set|map|attrib|push|verbatim|true|false"
            )
        }
    }

    private func writeBoolean(_ value: Bool) {
        guard out.version == 3 else { return out.writeInteger(value ? 1 : 0) }
        out.writeRaw(value ? "#t\r\n" : "#f\r\n")
    }
}
