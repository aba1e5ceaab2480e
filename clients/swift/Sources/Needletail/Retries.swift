import Foundation

#if canImport(FoundationNetworking)
import FoundationNetworking
#endif

/// Decides whether and when a failed append is sent again.
struct Retries {
    /// A node remembers an idempotency key for five minutes. A later retry could append again.
    private static let secondsMax: TimeInterval = 240
    /// An append soon leaves a frozen node. Its later attempts wait longer, in case all nodes are slow.
    private static let attemptSecondsMin: TimeInterval = 5
    private static let attemptSecondsMax: TimeInterval = 15

    private let began = ContinuousClock.now
    private let seconds: TimeInterval
    private(set) var failures = 0
    /// For the next attempt.
    private(set) var timeout = attemptSecondsMin

    init(seconds: TimeInterval) { self.seconds = min(seconds, Self.secondsMax) }

    /// Waits until the next attempt is due. Throws the error if there is none.
    mutating func pause(after error: any Error) async throws {
        try Task.checkCancellation()
        let backoff = Double.random(in: 0.05...0.1) * min(20, pow(2, Double(failures)))
        let delay = Double((error as? Refusal)?.retryAfter ?? 0) + backoff
        guard Self.isTemporary(error), spent + delay < seconds else { throw error }
        try await Task.sleep(for: .seconds(delay))
        // The app may have been suspended for much longer. Linux counts a timeout in whole seconds.
        let left = seconds - spent
        guard left >= 1 else { throw error }
        failures += 1
        timeout = min(max(Self.attemptSecondsMin, spent), Self.attemptSecondsMax, left)
    }

    private var spent: TimeInterval { began.duration(to: .now) / .seconds(1) }

    private static func isTemporary(_ error: any Error) -> Bool {
        if let refusal = error as? Refusal {
            return [408, 429, 502, 503, 504].contains(refusal.status)
        }
        guard let failure = error as? URLError else { return false }
        let wrongSettings: [URLError.Code] = [
            .badURL, .unsupportedURL, .appTransportSecurityRequiresSecureConnection,
            .serverCertificateUntrusted, .serverCertificateHasUnknownRoot,
            .serverCertificateHasBadDate,
        ]
        return !wrongSettings.contains(failure.code)
    }
}
