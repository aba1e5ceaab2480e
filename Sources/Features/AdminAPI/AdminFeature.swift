@_spi(Runtime) public import FeatureKit

/// The routes of accounts, hooks, operators and backups, and the pages of the console.
public enum AdminFeature: Feature {
    public static func declare(in server: inout Declarations) {
        AccountRoutes.declare(in: &server)
        SignupRoutes.declare(in: &server)
        RevocationCall.declare(in: &server)
        APIKeyCall.declare(in: &server)
        HookRoutes.declare(in: &server)
        OperatorRoutes.declare(in: &server)
        TableListRoute.declare(in: &server)
        Backups.declare(in: &server)
        RestoreRoute.declare(in: &server)
        SnapshotRoute.declare(in: &server)
        ConsoleFiles.declare(in: &server)
    }
}
