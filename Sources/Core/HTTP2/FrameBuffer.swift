internal import CNghttp2
internal import Glibc
import Safety

/// The memory in which nghttp2 builds an outgoing frame. The sessions of one thread can share it.
///
/// nghttp2 keeps 16 KiB for this in each session, which is more than all the rest of an idle one.
/// It builds a frame and returns it within one call, and `HTTP2Session.writeFrames` copies all of
/// the frame before it returns. So nothing in the buffer outlives that call.
///
/// It is safe because it owns its memory, and each session that uses it holds a reference.
@safe public final class HTTP2FrameBuffer {
    private static let payloadBytesMax = 16 * 1024
    private static let byteCount = payloadBytesMax + 64

    private let bytes = UnsafeMutableRawPointer.allocate(byteCount: byteCount, alignment: 16)
    /// A session is being created. Only then is the buffer lent, so no peer can ask for it.
    private var isOffered = false

    public init() {}

    deinit { unsafe bytes.deallocate() }

    /// Calls `create` with an allocator that answers the request for a frame's memory with this
    /// buffer. The buffer must outlive the session.
    func withAllocator(_ create: (UnsafeMutablePointer<nghttp2_mem>) -> Int32) -> Int32 {
        var allocator = unsafe nghttp2_mem(
            mem_user_data: Unmanaged.passUnretained(self).toOpaque(),
            malloc: { size, _ in unsafe malloc(size) },
            free: { memory, buffer in
                if unsafe memory != HTTP2FrameBuffer.from(userData: buffer).bytes {
                    unsafe free(memory)
                }
            },
            calloc: { count, size, _ in unsafe calloc(count, size) },
            realloc: { memory, size, buffer in
                unsafe HTTP2FrameBuffer.from(userData: buffer).reallocate(memory, to: size)
            })
        isOffered = true
        defer { isOffered = false }
        return unsafe create(&allocator)
    }

    private static func from(userData data: UnsafeMutableRawPointer?) -> HTTP2FrameBuffer {
        unsafe Unmanaged.fromOpaque(data.unsafelyUnwrapped).takeUnretainedValue()
    }

    private func reallocate(
        _ memory: UnsafeMutableRawPointer?, to size: Int
    ) -> UnsafeMutableRawPointer? {
        unsafe invariant(memory != bytes, "nghttp2 resizes the shared frame buffer")
        guard isOffered, unsafe memory == nil, size > Self.payloadBytesMax, size <= Self.byteCount
        else { return unsafe realloc(memory, size) }
        isOffered = false
        return unsafe bytes
    }
}
