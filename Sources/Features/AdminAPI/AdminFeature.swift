import HTTPAPI
import HTTPServer
public import Machine
public import Options
public import ShardRuntime
import Wire

/// The routes of accounts, hooks, operators and backups, and the pages of the console.
public struct AdminFeature: Feature {
    public init(_ configuration: Configuration, shardCount: Int, log: Logger) {}

    public func attach(to shard: inout Shard) {
        attachAccounts(to: &shard[.routes])
        attachOperations(to: &shard[.routes])

        let backups = Backups()
        shard[.routes].serve(.backup, with: backups.serve)
        shard.extensions.acceptFlows(of: .backup, with: backups.servePart)
        shard.extensions.observe(.mapChanged, with: backups.mapDidChange)
        shard[.routes].serve(.restore, with: RestoreRoute.serve)
        shard[.routes].serve(.snapshot) { SnapshotRoute.serve($0, $2, on: &$3) }

        shard[.routes].serve(.home) { ConsoleFiles.replyHome($0, $2, on: &$3) }
        shard[.routes].serve(.page) { ConsoleFiles.replyPage($0, $1.path, $2, on: &$3) }
        shard[.routes].findPages(with: ConsoleFiles.hasPage)
    }

    private func attachAccounts(to routes: inout Routes) {
        routes.serve(.login, with: AccountRoutes.logIn)
        routes.serve(.logout, with: AccountRoutes.logOut)
        routes.serve(.password, with: AccountRoutes.changePassword)
        routes.serve(.users, with: AccountRoutes.listUsers)
        routes.serve(.user, with: AccountRoutes.changeUser)
        routes.serve(.usage) { AccountRoutes.showUsage($0, $1, $2, .usageByHour, on: &$3) }
        routes.serve(.usageStats) { AccountRoutes.showUsage($0, $1, $2, .usageTotals, on: &$3) }
        routes.serve(.signup, with: Self.form(postingTo: SignupRoutes.signUp))
        routes.serve(.session, with: Self.form(postingTo: SignupRoutes.openSession))
        routes.serve(.renewal, with: SignupRoutes.renew)
        routes.serve(.revocation, with: RevocationRoute.serve)
        routes.serve(.apiKeys, with: APIKeyRoutes.serve)
        routes.serve(.apiKey, with: APIKeyRoutes.delete)
        for route in [Route.hooks, .hook, .allHooks, .anyHook, .pushKey] {
            routes.serve(route) { HookRoutes.serve(route, $0, $1, $2, on: &$3) }
        }
    }

    private func attachOperations(to routes: inout Routes) {
        routes.serve(.metrics, with: OperatorRoutes.replyMetrics)
        routes.serve(.stats) { OperatorRoutes.replyStats($0, $2, on: &$3) }
        routes.serve(.membership, with: OperatorRoutes.replyMembership)
        routes.serve(.activity, with: OperatorRoutes.replyActivity)
        routes.serve(.problems) { OperatorRoutes.replyProblems($0, $2, on: &$3) }
        routes.serve(.connections, with: OperatorRoutes.serveConnections)
        routes.serve(.connection, with: OperatorRoutes.serveConnections)
        routes.serve(.tables) { TableListRoute.serve($0, $2, on: &$3) }
    }

    /// A path that has a page, whose form is posted to the same path.
    private static func form(postingTo submit: @escaping Routes.Handler)
        -> Routes.Handler
    {
        { connection, request, shape, shard in
            if request.method == .post { return submit(connection, request, shape, &shard) }
            ConsoleFiles.replyPage(connection, request.path, shape, on: &shard)
        }
    }
}
