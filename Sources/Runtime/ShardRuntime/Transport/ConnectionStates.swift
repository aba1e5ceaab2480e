public import Safety

// The small state machines of a connection. Each has a byte in the slot, and only this file changes
// them. The first case of each is that of a new connection, and of a slot that is all zeros.

extension ConnectionSlot {
    /// How the connection's sends are treated under `--bandwidth`.
    @usableFromInline enum Pacing {
        case unpaced
        /// Its sends count.
        case paced
        /// Its sends count, and the next one waits for its turn on the link.
        case awaitsBandwidth
    }

    /// Whether the connection's input is a part of a TLS handshake that waits for its turn.
    enum HeldHandshake {
        case none
        /// The input is still encrypted.
        case bytes
        /// The peer has also closed its sending direction behind those bytes.
        case bytesAndEnd
    }

    /// How far a worker is with the signature of the next request's token.
    enum SignatureWait {
        case none
        case inFlight
        /// The check is done, and the request is served next.
        case checked
    }

    /// Whether the client's process runs as the same user of the operating system as the node.
    enum OSUser { case unchecked, same, other }
}

extension Connection {
    // MARK: Its life, after `open`

    func beginLingering() { slot.value.state = .lingering }

    func beginClosing() {
        invariant(state == .open || state == .lingering, "a connection is closed twice")
        slot.value.state = .closing
        // The connection's remaining input is not served.
        closeAfterReply()
    }

    /// The connection holds nothing any more, so another one may take its slot.
    func didClose() {
        invariant(state == .closing, "a slot is freed while its connection is in use")
        invariant(layer == nil, "a slot is freed with its layer")
        slot.value.state = .free
    }

    // MARK: Its listener

    /// Which of the node's own listeners has accepted it. Any other connection counts as `main`.
    var listener: ListenerKind { slot.value.listener }

    /// Whether the listener of `--operations` has accepted it.
    @inlinable public var isOnOperationsListener: Bool {
        if case .operations = slot.value.listener { true } else { false }
    }

    func didAccept(on listener: ListenerKind) {
        slot.value.listener = listener
    }

    // MARK: Pacing

    /// Whether its sends count for `--bandwidth`.
    @inlinable package var isPaced: Bool {
        @inline(__always) get { if case .unpaced = slot.value.pacing { false } else { true } }
    }

    /// Whether its next send waits for its turn on the link.
    @inlinable package var awaitsBandwidth: Bool {
        @inline(__always) get {
            if case .awaitsBandwidth = slot.value.pacing { true } else { false }
        }
    }

    func beginPacing() {
        slot.value.pacing = .paced
    }

    /// The pacer has no bytes for the next send. False: the connection was waiting already.
    func beginBandwidthWait() -> Bool {
        invariant(isPaced, "an unpaced connection waits for the link")
        defer { slot.value.pacing = .awaitsBandwidth }
        return !awaitsBandwidth
    }

    /// The pacer has admitted the next send.
    func endBandwidthWait() {
        slot.value.pacing = .paced
    }

    func endPacing() { slot.value.pacing = .unpaced }

    // MARK: A handshake that waits

    /// Whether its input is a part of a TLS handshake that waits for its turn.
    var holdsHandshake: Bool { slot.value.heldHandshake != .none }

    func holdHandshake() {
        if !holdsHandshake { slot.value.heldHandshake = .bytes }
    }

    /// The peer has closed its sending direction. That is handled after the held bytes.
    func holdEndBehindHandshake() {
        invariant(holdsHandshake, "the end of a connection waits behind no handshake")
        slot.value.heldHandshake = .bytesAndEnd
    }

    /// It is the handshake's turn. Returns what was held.
    func takeHeldHandshake() -> ConnectionSlot.HeldHandshake {
        invariant(holdsHandshake, "a handshake goes on that has not waited")
        defer { slot.value.heldHandshake = .none }
        return slot.value.heldHandshake
    }

    // MARK: The check of a token's signature

    var signatureWait: ConnectionSlot.SignatureWait { slot.value.signatureWait }

    func didSubmitSignatureCheck() {
        invariant(signatureWait == .none, "a request waits for two checks of its signature")
        slot.value.signatureWait = .inFlight
    }

    /// Without `isChecked`, the worker has not looked at the token, and the request asks again.
    func didAwaitSignatureCheck(isChecked: Bool) {
        invariant(signatureWait == .inFlight, "a check ends that no request waits for")
        slot.value.signatureWait = isChecked ? .checked : .none
    }

    /// The request goes on, and the next one needs a check of its own.
    func didUseSignatureCheck() {
        invariant(signatureWait == .checked, "a request goes on before its signature is checked")
        slot.value.signatureWait = .none
    }

    // MARK: The client's user

    var osUser: ConnectionSlot.OSUser { slot.value.osUser }

    func didCheckOSUser(isSame: Bool) {
        invariant(osUser == .unchecked, "the user of a connection is checked twice")
        slot.value.osUser = isSame ? .same : .other
    }
}
