import RedisCommands
import Safety
import Storage
import Wire

/// The steps of commands that move or combine values on different shards. The transaction locks all
/// keys, so a copy of a record stays current until the transaction ends.
extension CommandParts {
    // MARK: Lent records

    /// Unions, intersections and the like: the sources are sent as blocks to the shard of the first
    /// key, which runs the whole command.
    func nextStep(ofLending command: QueuedCommand, in store: inout Store) -> Step {
        guard let first = command.keys.first else { return .reply([]) }
        let home = command.shard(ofKey: first, in: &store)
        switch step {
        case 0:
            // A key that is named again is lent once.
            var seen = Set<[UInt8]>()
            let lent = command.keys.filter {
                command.shard(ofKey: $0, in: &store) != home
                    && seen.insert(Array(command.arguments[$0])).inserted
            }
            let requests = command.groupByShard(lent, in: &store).map {
                command.part(
                    on: $0.shard, step: .lend, head: [Array("lend".utf8)], indices: $0.keys)
            }
            return .send(requests)
        case 1:
            if let firstError { return .reply(firstError) }
            let keys = sent.map { command.copyArguments($0.indices) }
            return borrow(keys, from: replies, for: command, on: home)
        default: return .reply(replies[0])
        }
    }

    /// Sends a command to `home`, with the records that each reply has lent for its keys.
    func borrow(
        _ keys: [[[UInt8]]], from replies: [[UInt8]], for command: QueuedCommand, on home: Int
    ) -> Step {
        // `LentRecords` reads this layout.
        let count = command.arguments.count
        var all = [Array("borrow".utf8), Array("\(count)".utf8)] + command.copyArguments(0..<count)
        for (names, reply) in zip(keys, replies) {
            for (name, block) in zip(names, RESPText.splitElements(reply)) {
                all.append(name)
                all.append(RESPText.parseBulk(block) ?? [])
            }
        }
        return .send([command.part(on: home, step: .borrow, head: all)])
    }

    // MARK: One key after another

    /// LMPOP and ZMPOP: asks the shard of each key in turn until one returns elements. The blocking
    /// forms do the same as long as a key has elements.
    func nextStep(ofPop command: QueuedCommand, in store: inout Store) -> Step {
        let keys = command.keys
        guard let first = keys.first else { return .reply([]) }
        if step > 0, RESPText.kind(of: replies[0]) != .null { return .reply(replies[0]) }
        guard let key = keys.dropping(before: first + step).first else {
            return .block(keys: Array(keys), emptyReply: replies[0])
        }
        let target = command.shard(ofKey: key, in: &store)
        let count = command.arguments.count
        guard command.metadata.countAt > 0 else {
            return .send([command.part(on: target, indices: [0, key, count - 1])])
        }
        // The command for one key has the same arguments before and after the keys.
        let head = command.copyArguments(0..<Int(command.metadata.countAt)) + [Array("1".utf8)]
        let end = keys.last + 1
        return .send([
            command.part(on: target, head: head, indices: [key] + (end..<max(end, count)))
        ])
    }

    // MARK: Moves

    /// COPY, RENAME and MOVE.
    func nextStep(ofCopy command: QueuedCommand, _ options: CopyOptions, in store: inout Store)
        -> Step
    {
        let name = command.metadata.command
        let deletesSource = name != .copy
        switch step {
        case 0:
            let verb = deletesSource ? "rename" : "copy"
            return .send([command.part(verb, step: .dump, key: 1, in: &store)])
        case 1:
            if let firstError { return .reply(firstError) }
            guard let block = RESPText.parseBulk(replies[0]) else {
                let isRename = deletesSource && name != .move
                return .reply(isRename ? RESPText.error("ERR no such key") : RESPText.integer(0))
            }
            let target = Array(command.arguments[name == .move ? 1 : 2])
            var context = command.context
            context.step = .restore
            context.table = options.table
            let replaces = Array((options.replaces ? "1" : "0").utf8)
            let request = PartRequest(
                shard: store.shard(of: target.bytes, in: options.table), metadata: command.metadata,
                context: context, head: [Array("copy".utf8), target, block, replaces], indices: [])
            return .send([request])
        case 2:
            guard deletesSource, RESPText.parseInteger(replies[0]) == 1 else {
                return .reply(replies[0])
            }
            return .send([command.part("del", as: .del, key: 1, in: &store)])
        default: return .reply(firstError ?? (name == .rename ? RESPText.ok : RESPText.integer(1)))
        }
    }

    func nextStep(
        ofListMove command: QueuedCommand, fromFront: Bool, toFront: Bool, in store: inout Store
    ) -> Step {
        let pop: RESPCommand = fromFront ? .lpop : .rpop
        switch step {
        case 0:
            // Read the element, check that the target is a list, and check that the source may be
            // changed.
            let position = Array((fromFront ? "0" : "-1").utf8)
            return .send([
                command.part("lindex", as: .lindex, key: 1, position, in: &store),
                command.part("llen", as: .llen, key: 2, in: &store),
                command.part("pop", as: pop, step: .check, key: 1, in: &store),
            ])
        case 1:
            let reply = replies[0]
            guard let element = RESPText.parseBulk(reply) else {
                let isEmpty = RESPText.kind(of: reply) == .null
                return isEmpty ? .block(keys: [1], emptyReply: reply) : .reply(reply)
            }
            if let firstError { return .reply(firstError) }
            let push: RESPCommand = toFront ? .lpush : .rpush
            return .send(
                [command.part("push", as: push, key: 2, element, in: &store)], saving: reply)
        case 2:
            if let firstError { return .reply(firstError) }
            return .send([command.part("pop", as: pop, key: 1, in: &store)])
        case 3:
            guard let firstError else { return .reply(savedReply) }
            // The element could not be removed from the source, for lack of memory: remove it from
            // the target again.
            let undo: RESPCommand = toFront ? .lpop : .rpop
            return .send([command.part("pop", as: undo, key: 2, in: &store)], saving: firstError)
        default: return .reply(savedReply)
        }
    }

    func nextStep(ofSetMove command: QueuedCommand, in store: inout Store) -> Step {
        let member = Array(command.arguments[3])
        switch step {
        case 0:
            return .send([
                command.part("smove", as: .scard, key: 1, in: &store),
                command.part("smove", as: .sismember, key: 1, member, in: &store),
                command.part("smove", as: .scard, key: 2, in: &store),
                command.part("smove", as: .srem, step: .check, key: 1, in: &store),
                command.part("smove", as: .sadd, step: .check, key: 2, in: &store),
            ])
        case 1:
            let counts = replies.map { RESPText.parseInteger($0) }
            // If the source does not exist, Redis does not check the target.
            if counts[0] == 0 { return .reply(RESPText.integer(0)) }
            if let firstError { return .reply(firstError) }
            if counts[1] == 0 { return .reply(RESPText.integer(0)) }
            return .send([command.part("sadd", as: .sadd, key: 2, member, in: &store)])
        case 2:
            if let firstError { return .reply(firstError) }
            return .send([command.part("srem", as: .srem, key: 1, member, in: &store)])
        default: return .reply(replies[0])
        }
    }
}
