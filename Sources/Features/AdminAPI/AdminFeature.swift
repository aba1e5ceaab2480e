import HTTPAPI
public import Machine
public import Node
public import Options
import Wire

/// The routes of accounts, hooks, operators and backups, and the pages of the console.
public struct AdminFeature: Feature {
    public init(_ configuration: Configuration, log: Logger) {}

    public func attach(to extensions: inout ExtensionPoints) {
        attachAccounts(to: &extensions)
        attachOperations(to: &extensions)

        let backups = Backups()
        extensions.serve(.backup, with: backups.serve)
        extensions.acceptFlows(of: .backup, with: backups.servePart)
        extensions.observe(.mapChanged, with: backups.mapDidChange)
        extensions.serve(.restore, with: RestoreRoute.serve)
        extensions.serve(.snapshot) { SnapshotRoute.serve($0, $2, on: &$3) }

        extensions.serve(.home) { ConsoleFiles.replyHome($0, $2, on: &$3) }
        extensions.serve(.page) { ConsoleFiles.replyPage($0, $1.path, $2, on: &$3) }
        extensions.findPages(with: ConsoleFiles.hasPage)
    }

    private func attachAccounts(to extensions: inout ExtensionPoints) {
        extensions.serve(.login, with: AccountRoutes.logIn)
        extensions.serve(.logout, with: AccountRoutes.logOut)
        extensions.serve(.password, with: AccountRoutes.changePassword)
        extensions.serve(.users, with: AccountRoutes.listUsers)
        extensions.serve(.user, with: AccountRoutes.changeUser)
        extensions.serve(.usage) { AccountRoutes.showUsage($0, $1, $2, .usageByHour, on: &$3) }
        extensions.serve(.usageStats) { AccountRoutes.showUsage($0, $1, $2, .usageTotals, on: &$3) }
        extensions.serve(.signup, with: Self.form(postingTo: SignupRoutes.signUp))
        extensions.serve(.session, with: Self.form(postingTo: SignupRoutes.openSession))
        extensions.serve(.renewal, with: SignupRoutes.renew)
        extensions.serve(.revocation, with: RevocationRoute.serve)
        extensions.serve(.apiKeys, with: APIKeyRoutes.serve)
        extensions.serve(.apiKey, with: APIKeyRoutes.delete)
        for route in [Route.hooks, .hook, .allHooks, .anyHook, .pushKey] {
            extensions.serve(route) { HookRoutes.serve(route, $0, $1, $2, on: &$3) }
        }
    }

    private func attachOperations(to extensions: inout ExtensionPoints) {
        extensions.serve(.metrics, with: OperatorRoutes.replyMetrics)
        extensions.serve(.stats) { OperatorRoutes.replyStats($0, $2, on: &$3) }
        extensions.serve(.membership, with: OperatorRoutes.replyMembership)
        extensions.serve(.activity, with: OperatorRoutes.replyActivity)
        extensions.serve(.problems) { OperatorRoutes.replyProblems($0, $2, on: &$3) }
        extensions.serve(.connections, with: OperatorRoutes.serveConnections)
        extensions.serve(.connection, with: OperatorRoutes.serveConnections)
        extensions.serve(.tables) { TableListRoute.serve($0, $2, on: &$3) }
    }

    /// A path that has a page, whose form is posted to the same path.
    private static func form(postingTo submit: @escaping ExtensionPoints.RouteHandler)
        -> ExtensionPoints.RouteHandler
    {
        { connection, request, shape, shard in
            if request.method == .post { return submit(connection, request, shape, &shard) }
            ConsoleFiles.replyPage(connection, request.path, shape, on: &shard)
        }
    }
}
