internal import CNghttp2
import Safety

/// What a stream asks of nghttp2. These calls only queue frames, so no callback runs during them.
extension SessionState {
    mutating func resetStream(_ id: Int32, code: nghttp2_error_code) {
        unsafe nghttp2_submit_rst_stream(
            handle, UInt8(NGHTTP2_FLAG_NONE.rawValue), id, code.rawValue)
    }

    mutating func returnFlowCredit(forStream id: Int32) {
        guard !unconsumed.isEmpty, let count = unconsumed.removeValue(forKey: id) else { return }
        unsafe nghttp2_session_consume(handle, id, count)
    }

    /// Tells nghttp2 that there may be more of the body, or that it has ended. False: it will never
    /// read the pending bytes.
    mutating func resumeBody(of stream: inout StreamState) -> Bool {
        if stream.isDeferred {
            stream.isDeferred = false
            unsafe nghttp2_session_resume_data(handle, stream.id)
        } else if stream.isBodyIdle {
            stream.isBodyIdle = false
            var provider = unsafe Self.provider
            let result = unsafe nghttp2_submit_data(
                handle, UInt8(NGHTTP2_FLAG_END_STREAM.rawValue), stream.id, &provider)
            if result != 0 { resetStream(stream.id, code: NGHTTP2_INTERNAL_ERROR) }
        } else if !stream.hasBody || stream.reader.isDone {
            return false
        }
        return true
    }

    /// Reads the reply's head from the bytes, and returns how many it consumed. Earlier sends may
    /// have brought part of it.
    mutating func consumeReplyHead(of stream: inout StreamState, from bytes: RawSpan) -> Int {
        var used = 0
        while used < bytes.count, !stream.hasHead {
            var head = partialHeads.removeValue(forKey: stream.id) ?? []
            let part = bytes.extracting(droppingFirst: used)
            let end = Self.endOfHead(buffered: head, part: part)
            let count = end.map { $0 - head.count } ?? part.count
            head.append(bytes: part.extracting(first: count))
            used += count
            if end == nil {
                partialHeads[stream.id] = head
            } else if !submitReplyHead(&head, of: &stream) {
                resetStream(stream.id, code: NGHTTP2_INTERNAL_ERROR)
            }
        }
        return used
    }

    /// The offset after the head's closing empty line, counted from the start of `before`.
    private static func endOfHead(buffered before: [UInt8], part: RawSpan) -> Int? {
        let total = before.count + part.count
        func byte(_ offset: Int) -> UInt8 {
            offset < before.count ? before[offset] : part[offset - before.count]
        }
        var offset = max(3, before.count)
        while offset < total {
            if byte(offset) == 0x0A, byte(offset - 1) == 0x0D, byte(offset - 2) == 0x0A,
                byte(offset - 3) == 0x0D
            {
                return offset + 1
            }
            offset += 1
        }
        return nil
    }

    private mutating func submitReplyHead(_ head: inout [UInt8], of stream: inout StreamState)
        -> Bool
    {
        var text = head.mutableSpan
        guard reply.parse(&text, isHeadRequest: stream.isHeadRequest) else { return false }
        // In HTTP/2, an upgraded protocol is sent as an ordinary body (RFC 8441, 5).
        let isUpgrade = reply.status == 101 && stream.isTunnel
        // The start of `HTTP/1.1 101` is overwritten, so that all fields are ranges of the head.
        let status = ReplyHead.Field(name: 0..<7, value: 9..<12)
        let written: StaticString = isUpgrade ? ":status  200" : ":status"
        for offset in 0..<written.bytes.count { text[offset] = written.bytes[offset] }
        if reply.status >= 200 || isUpgrade {
            stream.hasHead = true
            stream.reader.beginBody(reply.body)
            stream.hasBody = !stream.reader.isDone
        }
        let result = unsafe head.withUnsafeMutableBufferPointer { bytes in
            unsafe lines.removeAll(keepingCapacity: true)
            unsafe lines.append(Self.nameValuePair(status, in: bytes.baseAddress!))
            for field in reply.fields {
                unsafe lines.append(Self.nameValuePair(field, in: bytes.baseAddress!))
            }
            guard stream.hasHead else {
                return unsafe nghttp2_submit_headers(
                    handle, UInt8(NGHTTP2_FLAG_NONE.rawValue), stream.id, nil, lines, lines.count,
                    nil)
            }
            guard stream.hasBody else {
                return unsafe nghttp2_submit_response(handle, stream.id, lines, lines.count, nil)
            }
            var provider = unsafe Self.provider
            return unsafe nghttp2_submit_response(handle, stream.id, lines, lines.count, &provider)
        }
        return result == 0
    }

    private static var provider: nghttp2_data_provider {
        unsafe nghttp2_data_provider(
            source: nghttp2_data_source(), read_callback: Callbacks.readBody)
    }

    private static func nameValuePair(
        _ field: ReplyHead.Field, in head: UnsafeMutablePointer<UInt8>
    )
        -> nghttp2_nv
    {
        unsafe nghttp2_nv(
            name: head + field.name.lowerBound, value: head + field.value.lowerBound,
            namelen: field.name.count, valuelen: field.value.count,
            flags: UInt8(NGHTTP2_NV_FLAG_NONE.rawValue))
    }
}
