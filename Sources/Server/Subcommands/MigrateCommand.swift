import Accounts
public import Options

/// `needletail migrate`: brings the tables in PostgreSQL up to date.
public enum MigrateCommand {
    public static func run(accounts: Secret?, outbox: Secret?) throws -> Int32 {
        if let accounts { print(try Migrations.run(accounts, for: .accounts)) }
        if let outbox { print(try Migrations.run(outbox, for: .outbox)) }
        return 0
    }
}
