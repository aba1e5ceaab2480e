import HTTPAPI
import Keyspace
import Machine
import Safety
import Storage
import Wire

/// The heads of the most common replies, up to their length. They are written again when the date
/// changes, so that each reply needs one copy instead of ten.
struct ReplyTemplates {
    /// The size of the reply to a plain read.
    struct Size {
        fileprivate let body: Int
        fileprivate let digits: Int
        /// The space needed to write the reply. Writing touches some bytes past its end.
        let total: Int
        /// The whole reply, with the head that `measure` has prepared.
        let count: Int
    }

    /// The longest head of a plain reply: the template, a length and an ETag. It includes the bytes
    /// past the end that writing touches.
    private static var headBytesMax: Int { 256 }

    private var ok: ReplyTemplate
    private var created: ReplyTemplate
    private var owner = OwnerNameCache()

    init(date: HTTPDate) {
        ok = ReplyTemplate(.ok, date: date)
        created = ReplyTemplate(.created, date: date)
    }

    /// `status` is 200 or 201.
    @inline(always)
    mutating func writeHead(_ status: HTTPStatus, length: Int, into writer: inout ByteWriter) {
        if status == .ok {
            ok.write(contentLength: length, into: &writer)
        } else {
            created.write(contentLength: length, into: &writer)
        }
    }

    /// The size of the plain reply with this record; nil if the record needs the general path. Also
    /// prepares the head that `write` writes next.
    @inline(__always)
    mutating func measure(_ record: Record, in store: inout Store) -> Size? {
        guard unsafe !store.commitPoint.mustDelayReply(revealing: record) else { return nil }
        if unsafe owner.number != record.owner.rawValue,
            unsafe !owner.cacheName(of: record.owner.rawValue, in: store.owners)
        {
            return nil
        }
        let digits = unsafe ByteWriter.decimalDigitCount(of: record.version)
        guard
            let size = unsafe RecordText.plainByteCount(
                record, ownerCount: owner.name.count, versionDigits: digits),
            size <= BlockPool.blockBytes &- Self.headBytesMax
        else { return nil }
        let headCount = ok.prepareHead(contentLength: size)
        return Size(
            body: size, digits: digits, total: size &+ Self.headBytesMax,
            count: headCount &+ EntityTag.fieldBytes &+ digits &+ size)
    }

    /// Writes the reply that was just measured. There must be space for `size.total` bytes.
    @unsafe @inline(always)
    mutating func write(_ record: Record, _ size: Size, to destination: UnsafeMutableRawPointer) {
        unsafe ok.copyPreparedHead(to: destination)
        let headCount = size.count &- EntityTag.fieldBytes &- size.digits &- size.body
        let body = unsafe EntityTag.writeField(
            version: record.version, stamp: record.stamp, to: destination + headCount)
        unsafe RecordText.writePlain(record, owner: owner.name, to: body)
    }
}

/// The owner of the last record that was read, if the name needs no escapes. The bytes stay valid,
/// because each round of `OwnerNumbers` renews the templates.
///
/// It is safe because it only keeps the pointer to the name, and each use of that is marked.
@safe private struct OwnerNameCache {
    private(set) var number = UInt32.max
    private(set) var name = unsafe UnsafeRawBufferPointer(start: nil, count: 0)

    /// Caches an owner's name for replies. False: the name needs JSON escapes, or the record has no
    /// owner or a hidden one. Only the general path checks who may read such a record.
    mutating func cacheName(of number: UInt32, in owners: OwnerNumbers) -> Bool {
        guard !RecordOwner(rawValue: number).isHidden else { return false }
        let name = owners.name(of: number)
        guard name.count > 0, LossyJSONString.isPlainASCII(name) else { return false }
        self.number = number
        unsafe self.name = name.unsafeBuffer
        return true
    }
}
