@_spi(Runtime) public import FeatureKit
import HTTPAPI
import HTTPServer
import ShardRuntime
import Wire

/// The routes of accounts, hooks, operators and backups, and the pages of the console.
public enum AdminFeature: Feature {
    public static func declare(in server: inout Declarations) {
        server.onEachShard { attach(to: &$0) }
    }

    private static func attach(to shard: inout Shard) {
        registerAccountRoutes(in: &shard[.routes])
        registerOperatorRoutes(in: &shard[.routes])

        let backups = Backups()
        shard[.routes].register(.backup, handler: backups.serve)
        shard.extensions.acceptFlows(of: .backup, with: backups.servePartToPeer)
        shard.extensions.observe(.mapChanged, with: backups.mapDidChange)
        shard[.routes].register(.restore, handler: RestoreRoute.serve)
        shard[.routes].register(.snapshot) { connection, _, format, shard in
            SnapshotRoute.serve(connection, format, on: &shard)
        }

        shard[.routes].register(.home, handler: ConsoleFiles.replyHome)
        shard[.routes].register(.page) { connection, request, format, shard in
            ConsoleFiles.replyPage(connection, path: request.path, format: format, on: &shard)
        }
        shard[.routes].registerPages(matching: ConsoleFiles.hasPage)
    }

    private static func registerAccountRoutes(in routes: inout Routes) {
        routes.register(.login, handler: AccountRoutes.logIn)
        routes.register(.logout, handler: AccountRoutes.logOut)
        routes.register(.password, handler: AccountRoutes.changePassword)
        routes.register(.users, handler: AccountRoutes.listUsers)
        routes.register(.user, handler: AccountRoutes.updateOrDeleteUser)
        routes.register(.usage) { connection, request, format, shard in
            AccountRoutes.replyUsage(
                connection, request: request, format: format, form: .usageByHour, on: &shard)
        }
        routes.register(.usageStats) { connection, request, format, shard in
            AccountRoutes.replyUsage(
                connection, request: request, format: format, form: .usageTotals, on: &shard)
        }
        routes.register(.signup, handler: Self.formPageHandler(postingTo: SignupRoutes.signUp))
        routes.register(
            .session, handler: Self.formPageHandler(postingTo: SignupRoutes.logInByEMailOrUsername))
        routes.register(.renewal, handler: SignupRoutes.refreshTokens)
        routes.register(.revocation, handler: RevocationRoute.serve)
        routes.register(.apiKeys, handler: APIKeyRoutes.listOrCreate)
        routes.register(.apiKey, handler: APIKeyRoutes.revoke)
        for route in [Route.hooks, .hook, .allHooks, .anyHook, .pushKey] {
            routes.register(route) { connection, request, format, shard in
                HookRoutes.serve(
                    route, for: connection, request: request, format: format, on: &shard)
            }
        }
    }

    private static func registerOperatorRoutes(in routes: inout Routes) {
        routes.register(.metrics, handler: OperatorRoutes.replyMetrics)
        routes.register(.stats) { connection, _, format, shard in
            OperatorRoutes.replyStats(connection, format, on: &shard)
        }
        routes.register(.membership, handler: OperatorRoutes.replyMembership)
        routes.register(.activity, handler: OperatorRoutes.replyActivity)
        routes.register(.problems) { connection, _, format, shard in
            OperatorRoutes.replyProblems(connection, format, on: &shard)
        }
        routes.register(.connections, handler: OperatorRoutes.serveConnections)
        routes.register(.connection, handler: OperatorRoutes.serveConnections)
        routes.register(.tables) { connection, _, format, shard in
            TableListRoute.serve(connection, format, on: &shard)
        }
    }

    /// A path that has a page, whose form is posted to the same path.
    private static func formPageHandler(postingTo submit: @escaping Routes.Handler)
        -> Routes.Handler
    {
        { connection, request, format, shard in
            if request.method == .post { return submit(connection, request, format, &shard) }
            ConsoleFiles.replyPage(connection, path: request.path, format: format, on: &shard)
        }
    }
}
