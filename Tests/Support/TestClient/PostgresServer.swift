import Glibc

/// A real PostgreSQL as a child process, on a socket in a directory of its own. `./dev` installs it.
public final class PostgresServer: @unchecked Sendable {
    private let home: String
    private let programs: String
    private var pid: pid_t = 0
    private let count = Guarded(0)

    public init() throws {
        let versions = entries(of: "/usr/lib/postgresql").map { "/usr/lib/postgresql/\($0)/bin" }
        guard let found = versions.sorted().last(where: { access($0 + "/initdb", X_OK) == 0 })
        else {
            throw StartError(description: "PostgreSQL is missing: apt-get install postgresql")
        }
        programs = found
        home = try Server.temporaryDirectory()
        if getuid() == 0 { chown(home, 65534, 65534) }
        try run("initdb", ["-D", home + "/data", "-U", "tests", "-E", "UTF8", "--no-sync"])
        try start()
    }

    deinit {
        stop()
        Server.removeTree(home)
    }

    /// Starts the server and waits until it answers. No test cuts its power, so it need not sync.
    public func start() throws {
        pid = try spawn(
            "postgres", ["-D", home + "/data", "-k", home, "-h", "", "-F", "-B", "16MB"], "log")
        guard becomes(withinMs: 60_000, everyMs: 50, { (try? query("SELECT 1")) == "1" }) else {
            throw StartError(
                description: "PostgreSQL did not start: \(contents(home + "/log") ?? "")")
        }
    }

    /// SIGQUIT ends it as a crash would, SIGINT in order.
    public func stop(_ signal: Int32 = SIGQUIT) {
        guard pid != 0 else { return }
        kill(pid, signal)
        while waitpid(pid, nil, 0) < 0, errno == EINTR {}
        pid = 0
    }

    /// The URL of a new database.
    public func makeDatabase(isMigrated: Bool = true) throws -> String {
        let name = uniqueName("db")
        try query("CREATE DATABASE \(name)")
        guard isMigrated else { return url(name) }
        let ran = try Server.run(["migrate"], environment: ["DATABASE_URL=\(url(name))"])
        guard ran.exit == .code(0) else { throw StartError(description: "\(ran)") }
        return url(name)
    }

    /// What psql prints for a statement.
    @discardableResult
    public func query(_ sql: String, in database: String? = nil) throws -> String {
        try run("psql", ["-XAtq", "-c", sql, database ?? url("postgres")])
    }

    private func url(_ name: String) -> String { "postgres://tests@/\(name)?host=\(home)" }

    private func uniqueName(_ name: String) -> String {
        count.withLock {
            $0 += 1
            return "\(name)\($0)"
        }
    }

    @discardableResult
    private func run(_ program: String, _ arguments: [String]) throws -> String {
        let output = uniqueName("output")
        let child = try spawn(program, arguments, output)
        var status: Int32 = 0
        while waitpid(child, &status, 0) < 0, errno == EINTR {}
        let text = contents("\(home)/\(output)") ?? ""
        guard status == 0 else { throw StartError(description: "\(program): \(text)") }
        return String(text.dropLast())
    }

    /// PostgreSQL refuses to run as root, and a change of the user would undo what `leash` sets.
    private func spawn(_ program: String, _ arguments: [String], _ output: String) throws -> pid_t {
        var command = [Server.builtProgram("leash"), "/usr/bin/env", "-C", home, "setpriv"]
        if getuid() == 0 { command += ["--reuid=65534", "--regid=65534", "--clear-groups"] }
        command += ["--pdeathsig=QUIT", "\(programs)/\(program)"]
        return try Spawner.shared.spawn(
            command + arguments, environment: ["PATH=/usr/bin:/bin", "LANG=C"],
            outputFile: "\(home)/\(output)", errorFile: "\(home)/\(output)")
    }
}
