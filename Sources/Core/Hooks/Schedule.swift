/// An element of one `Schedule` at a time.
public class Scheduled {
    var dueMs: Int64 = 0
    /// Of two that are due at the same time, the lower one is first.
    fileprivate var turn: UInt64 = 0
    fileprivate var place: Int32 = -1
}

/// A binary heap by due time, in which an element can be moved or removed.
struct Schedule<Element: Scheduled> {
    private var elements: [Element] = []
    private var turns: UInt64 = 0

    var first: Element? { elements.first }

    /// Adds or moves an element; nil removes it.
    mutating func set(_ element: Element, dueMs: Int64?) {
        let place = Int(element.place)
        guard let dueMs else {
            guard place >= 0 else { return }
            element.place = -1
            let last = elements.removeLast()
            if last !== element { settle(last, from: place) }
            return
        }
        if place >= 0, dueMs == element.dueMs { return }
        turns += 1
        element.dueMs = dueMs
        element.turn = turns
        if place < 0 { elements.append(element) }
        settle(element, from: place < 0 ? elements.count - 1 : place)
    }

    private mutating func settle(_ element: Element, from start: Int) {
        func isBefore(_ one: Element, _ other: Element) -> Bool {
            (one.dueMs, one.turn) < (other.dueMs, other.turn)
        }
        var place = start
        while true {
            var next = 2 * place + 1
            if next + 1 < elements.count, isBefore(elements[next + 1], elements[next]) { next += 1 }
            if place > 0, isBefore(element, elements[(place - 1) / 2]) {
                next = (place - 1) / 2
            } else if next >= elements.count || !isBefore(elements[next], element) {
                break
            }
            elements[place] = elements[next]
            elements[place].place = Int32(place)
            place = next
        }
        elements[place] = element
        element.place = Int32(place)
    }
}
