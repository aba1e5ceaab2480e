/// A short live message from one member to another. It may be lost, so the asking side repeats it.
public enum Note: Equatable, Sendable {
    /// The sender wants to be the home.
    case ask(ticket: UInt64)
    /// The receiver may be the home once it has the members' chains up to these marks.
    case grant(ticket: UInt64, marks: [Origin: Mark])
    /// The sender wants a receipt for its chain up to this mark.
    case check(Mark)
    /// The sender has applied the receiver's chain up to this mark.
    case receipt(Mark)
    /// The sender shuts down, so nobody has to wait for it.
    case farewell

    public func packed(from sender: Origin) -> [UInt8] {
        var packer = Packer()
        packer.put(Batch.format)
        packer.put(sender)
        switch self {
        case .ask(let ticket):
            packer.put(UInt8(1))
            packer.put(ticket)
        case .grant(let ticket, let marks):
            packer.put(UInt8(2))
            packer.put(ticket)
            packer.put(UInt32(marks.count))
            for (origin, mark) in marks {
                packer.put(origin)
                packer.put(mark)
            }
        case .check(let mark):
            packer.put(UInt8(3))
            packer.put(mark)
        case .receipt(let mark):
            packer.put(UInt8(4))
            packer.put(mark)
        case .farewell: packer.put(UInt8(5))
        }
        return packer.bytes
    }

    /// nil: these bytes are no note that this version understands.
    public static func unpack(_ bytes: [UInt8]) -> (sender: Origin, note: Note)? {
        var from = Unpacker(bytes)
        guard from.take(UInt8.self) == Batch.format else { return nil }
        let sender = from.take(Origin.self)
        let note: Note
        switch from.take(UInt8.self) {
        case 1: note = .ask(ticket: from.take(UInt64.self))
        case 2:
            let ticket = from.take(UInt64.self)
            var marks: [Origin: Mark] = [:]
            for _ in 0..<from.takeCount(bytesMin: 13) {
                let origin = from.take(Origin.self)
                marks[origin] = from.takeMark()
            }
            note = .grant(ticket: ticket, marks: marks)
        case 3: note = .check(from.takeMark())
        case 4: note = .receipt(from.takeMark())
        case 5: note = .farewell
        default: return nil
        }
        return from.isWhole ? (sender, note) : nil
    }
}
