public import Pools
import Safety
public import Wire

/// Bytes that are made once and sent to any number of clients, on any shard.
///
/// A long value is copied out of the keyspace once, and the copy lives as long as a reply refers to
/// it. So a hundred clients that read one record of 8 MB make the node hold 8 MB. `ClientMemory`
/// counts the bytes until the last reference ends.
///
/// It is safe because it owns its memory, and `span` cannot outlive it.
@safe public final class SharedBytes: @unchecked Sendable {
    public enum Form: UInt8 {
        case bytes
        /// The elements of a list, as they are stored. They are converted to RESP while the client
        /// reads them.
        case elements
    }

    public let bytes: UnsafeRawBufferPointer
    public var count: Int { unsafe bytes.count }
    public var span: RawSpan {
        @_lifetime(borrow self) borrowing get { unsafe RawSpan(unsafeBuffer: bytes) }
    }
    public let form: Form
    /// What these were made from, if it must live as long. Set it before sharing these.
    public var source: AnyObject?
    private let clientMemory: ClientMemory

    /// Counts the bytes even if there is no capacity for them. Where a request can be refused, use
    /// `make`.
    public init(
        _ count: Int, form: Form = .bytes, countedIn clientMemory: ClientMemory,
        isCounted: Bool = false, _ write: (inout ByteWriter) -> Void
    ) {
        if !isCounted { clientMemory.holdBuffer(count) }
        let memory = UnsafeMutablePointer<UInt8>.allocate(capacity: max(count, 1))
        var writer = unsafe ByteWriter(memory, capacity: count)
        write(&writer)
        invariant(writer.count == count, "fewer shared bytes were written than announced")
        unsafe bytes = UnsafeRawBufferPointer(start: memory, count: count)
        self.form = form
        self.clientMemory = clientMemory
    }

    /// Takes over allocated bytes, and counts them even if there is no capacity.
    public init(taking bytes: UnsafeRawBufferPointer, countedIn clientMemory: ClientMemory) {
        clientMemory.holdBuffer(bytes.count)
        unsafe self.bytes = bytes
        form = .bytes
        self.clientMemory = clientMemory
    }

    /// Makes the bytes and counts them in `ClientMemory`. Nil: client memory is used up.
    public static func make(
        _ count: Int, form: Form = .bytes, countedIn clientMemory: ClientMemory, for tenant: Tenant,
        _ write: (inout ByteWriter) -> Void
    ) -> SharedBytes? {
        guard clientMemory.tryAcquireBuffer(count, for: tenant) else { return nil }
        return SharedBytes(count, form: form, countedIn: clientMemory, isCounted: true, write)
    }

    deinit {
        unsafe bytes.deallocate()
        clientMemory.releaseBuffer(count)
    }

    // MARK: In messages and slabs, which hold plain data

    /// A retained reference. `takeRetained` consumes it.
    public var retained: UnsafeMutableRawPointer { unsafe Unmanaged.passRetained(self).toOpaque() }

    /// Takes over a reference.
    public static func takeRetained(_ reference: UnsafeMutableRawPointer) -> SharedBytes {
        unsafe Unmanaged<SharedBytes>.fromOpaque(reference).takeRetainedValue()
    }
}
