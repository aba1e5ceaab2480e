/// An element of one `Schedule` at a time.
public class Scheduled {
    var dueMs: Int64 = 0
    /// Of two that are due at the same time, the lower one is first.
    fileprivate var turn: UInt64 = 0
    fileprivate var heapIndex: Int32 = -1
}

/// A binary heap by due time, in which an element can be moved or removed.
struct Schedule<Element: Scheduled> {
    private var elements: [Element] = []
    private var turns: UInt64 = 0

    var first: Element? { elements.first }

    /// Adds or moves an element; nil removes it.
    mutating func set(_ element: Element, dueMs: Int64?) {
        let index = Int(element.heapIndex)
        guard let dueMs else {
            guard index >= 0 else { return }
            element.heapIndex = -1
            let last = elements.removeLast()
            if last !== element { siftIntoPosition(last, from: index) }
            return
        }
        if index >= 0, dueMs == element.dueMs { return }
        turns += 1
        element.dueMs = dueMs
        element.turn = turns
        if index < 0 { elements.append(element) }
        siftIntoPosition(element, from: index < 0 ? elements.count - 1 : index)
    }

    private mutating func siftIntoPosition(_ element: Element, from start: Int) {
        func isBefore(_ one: Element, _ other: Element) -> Bool {
            (one.dueMs, one.turn) < (other.dueMs, other.turn)
        }
        var index = start
        while true {
            var next = 2 * index + 1
            if next + 1 < elements.count, isBefore(elements[next + 1], elements[next]) { next += 1 }
            if index > 0, isBefore(element, elements[(index - 1) / 2]) {
                next = (index - 1) / 2
            } else if next >= elements.count || !isBefore(elements[next], element) {
                break
            }
            elements[index] = elements[next]
            elements[index].heapIndex = Int32(index)
            index = next
        }
        elements[index] = element
        element.heapIndex = Int32(index)
    }
}
