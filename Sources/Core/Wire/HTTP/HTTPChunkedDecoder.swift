/// The result of decoding the next bytes of a chunked body.
public enum HTTPChunkedStep: Equatable, Sendable, BitwiseCopyable {
    /// All input was framing and is consumed. Decode again with the next bytes.
    case needMore
    /// This range is body data and is never empty. The input is consumed up to its end.
    case data(start: Int, count: Int)
    /// The body is complete. The next request starts after `consumed` bytes.
    case end(consumed: Int)
    case violation(HTTPViolation)
}

/// Decodes a chunked request body (RFC 9112 7.1) incrementally.
///
/// A small state machine reads the framing byte by byte and never parses it twice. A chunk can be
/// longer than any buffer, so the decoder must remember its position anyway, and consumed bytes can
/// be released at once. Extensions are bounded and dropped. Trailers are checked, bounded and
/// dropped, because the server does not use them.
public struct HTTPChunkedDecoder: Sendable, BitwiseCopyable {
    private enum Phase: UInt8 {
        case sizeStart
        case size
        case extensions
        case sizeLineFeed
        case data
        case dataReturn
        case dataLineFeed
        case trailerStart
        case trailerName
        case trailerValue
        case trailerLineFeed
        case endLineFeed
        case ended
        case failed
    }

    private var phase = Phase.sizeStart
    private var failure = HTTPViolation.malformedChunkSize
    private var sizeDigits: UInt8 = 0
    private var extensionBytes: UInt32 = 0
    private var trailerBytes: UInt32 = 0
    private var trailers: UInt32 = 0
    /// Bytes of the present chunk that are still to come.
    private var chunkBytes: UInt64 = 0

    /// The sum of all chunk sizes announced so far.
    public private(set) var bodyBytes: UInt64 = 0

    public init() {}

    /// Continues to decode. Pass the bytes that follow the consumed ones. Call it again when more
    /// bytes arrive, and after `data` even if no bytes are left.
    public mutating func decode(_ bytes: RawSpan, limits: HTTPLimits) -> HTTPChunkedStep {
        let end = bytes.byteCount
        var index = 0
        while true {
            if phase == .data {
                guard index < end else { return .needMore }
                let size = Int(min(chunkBytes, UInt64(end &- index)))
                chunkBytes &-= UInt64(size)
                if chunkBytes == 0 { phase = .dataReturn }
                return .data(start: index, count: size)
            }
            if phase == .ended { return .end(consumed: index) }
            if phase == .failed { return .violation(failure) }
            guard index < end else { return .needMore }
            consumeFramingByte(bytes.byte(index), limits: limits)
            index &+= 1
        }
    }

    // MARK: Framing

    private mutating func fail(_ violation: HTTPViolation) {
        phase = .failed
        failure = violation
    }

    private mutating func consumeFramingByte(_ byte: UInt8, limits: HTTPLimits) {
        switch phase {
        case .sizeStart:
            chunkBytes = 0
            sizeDigits = 0
            consumeSizeDigit(byte)
        case .size:
            switch byte {
            case 0x0D: finishChunkSize(then: .sizeLineFeed, limits: limits)
            case 0x3B: finishChunkSize(then: .extensions, limits: limits)
            default: consumeSizeDigit(byte)
            }
        case .extensions: consumeExtensionByte(byte, limits: limits)
        case .sizeLineFeed:
            guard byte == 0x0A else { return fail(.bareCarriageReturn) }
            phase = chunkBytes == 0 ? .trailerStart : .data
        case .dataReturn:
            guard byte == 0x0D else { return fail(.malformedChunkEnd) }
            phase = .dataLineFeed
        case .dataLineFeed:
            guard byte == 0x0A else { return fail(.malformedChunkEnd) }
            phase = .sizeStart
        default: consumeTrailerByte(byte, limits: limits)
        }
    }

    /// Digits only: no sign, no `0x`, no blanks, and few enough that nothing overflows.
    private mutating func consumeSizeDigit(_ byte: UInt8) {
        let digit = ByteScan.hexValue(byte)
        guard digit < 16, sizeDigits < HTTPLimits.chunkSizeDigitsMax else {
            return fail(byte == 0x0A ? .bareLineFeed : .malformedChunkSize)
        }
        sizeDigits += 1
        chunkBytes = chunkBytes &<< 4 | UInt64(digit)
        phase = .size
    }

    /// Handles a complete chunk size. Refuses an oversized body before its data arrives.
    private mutating func finishChunkSize(then next: Phase, limits: HTTPLimits) {
        guard chunkBytes <= limits.bodyBytesMax, bodyBytes <= limits.bodyBytesMax - chunkBytes
        else { return fail(.bodyTooLarge) }
        bodyBytes += chunkBytes
        phase = next
    }

    private mutating func consumeExtensionByte(_ byte: UInt8, limits: HTTPLimits) {
        if byte == 0x0D {
            phase = .sizeLineFeed
            return
        }
        guard ByteScan.isFieldValueByte(byte) else {
            return fail(byte == 0x0A ? .bareLineFeed : .malformedChunkExtension)
        }
        extensionBytes += 1
        if extensionBytes > limits.chunkExtensionBytesMax { fail(.chunkExtensionsTooLarge) }
    }

    private mutating func consumeTrailerByte(_ byte: UInt8, limits: HTTPLimits) {
        trailerBytes += 1
        guard trailerBytes <= limits.trailerBytesMax else { return fail(.trailersTooLarge) }
        switch phase {
        case .trailerLineFeed, .endLineFeed:
            guard byte == 0x0A else { return fail(.bareCarriageReturn) }
            phase = phase == .endLineFeed ? .ended : .trailerStart
        case .trailerStart where byte == 0x0D: phase = .endLineFeed
        case .trailerStart:
            guard ASCIISet.token.contains(byte) else { return rejectTrailer(at: byte) }
            trailers += 1
            if trailers > limits.headerCountMax { return fail(.trailersTooLarge) }
            phase = .trailerName
        case .trailerName where byte == 0x3A: phase = .trailerValue
        case .trailerName:
            guard ASCIISet.token.contains(byte) else { return rejectTrailer(at: byte) }
        case .trailerValue where byte == 0x0D: phase = .trailerLineFeed
        default:
            guard ByteScan.isFieldValueByte(byte) else { return rejectTrailer(at: byte) }
        }
    }

    private mutating func rejectTrailer(at byte: UInt8) {
        fail(byte == 0x0A ? .bareLineFeed : .malformedTrailer)
    }
}
