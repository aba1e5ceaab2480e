import Machine
import Storage

/// A question that is on its way to all shards, with the answers so far.
private final class ShardSurvey: @unchecked Sendable {
    let asker: Int
    let ask: @Sendable (inout Shard) -> [UInt8]
    /// Only the asker calls this.
    let then: (inout Shard, [[UInt8]]) -> Void
    let answers: Guarded<[[UInt8]?]>

    init(
        asker: Int, shards: Int, _ ask: @escaping @Sendable (inout Shard) -> [UInt8],
        _ then: @escaping (inout Shard, [[UInt8]]) -> Void
    ) {
        (self.asker, self.ask, self.then) = (asker, ask, then)
        answers = Guarded(Array(repeating: nil, count: shards))
    }
}

@safe private struct SurveyMessage {
    var kind = Message.Kind.survey
    var survey: Unmanaged<ShardSurvey>
}

extension Shard {
    /// Runs `ask` on every shard, and then `then` on this one, with the answers in the order of the
    /// shards. For rare requests only: it allocates, and does not wait for room in the mailboxes.
    mutating func askAllShards(
        _ ask: @escaping @Sendable (inout Shard) -> [UInt8],
        then: @escaping (inout Shard, [[UInt8]]) -> Void
    ) {
        let survey = ShardSurvey(asker: number, shards: store.shardCount, ask, then)
        for shard in 0..<store.shardCount where shard != number { post(survey, to: shard) }
        answer(survey)
    }

    mutating func receiveSurvey(_ message: UnsafeRawBufferPointer) {
        let survey = unsafe message.load(as: SurveyMessage.self).survey.takeRetainedValue()
        if survey.asker == number { finish(survey) } else { answer(survey) }
    }

    /// The last shard to answer returns the survey to the asker.
    private mutating func answer(_ survey: ShardSurvey) {
        let (answer, shard) = (survey.ask(&self), number)
        let isLast = survey.answers.withLock {
            $0[shard] = answer
            return !$0.contains(nil)
        }
        guard isLast else { return }
        if survey.asker == number { finish(survey) } else { post(survey, to: survey.asker) }
    }

    private mutating func finish(_ survey: ShardSurvey) {
        survey.then(&self, survey.answers.withLock { $0.map { $0 ?? [] } })
    }

    private mutating func post(_ survey: ShardSurvey, to shard: Int) {
        let message = unsafe SurveyMessage(survey: .passRetained(survey))
        unsafe withUnsafeBytes(of: message) { unsafe postCopy($0, to: shard) }
    }
}
