/// The limits that a container or a service manager has set on our process, in either version of
/// the kernel's cgroups.
enum ControlGroup {
    /// The limits of our cgroup and its ancestors, as far as they have one.
    ///
    /// Inside a container the path of /proc/self/cgroup is often the host's and absent here;
    /// walking up to the mount's root then finds the container's own files. The two closures read
    /// the limit of the group in a folder, as each version writes it.
    static func limits<Limit>(
        of controller: String, read: (String) -> String?, version2: (String) -> Limit?,
        version1: (String) -> Limit?
    ) -> [Limit] {
        guard let groups = read("/proc/self/cgroup") else { return [] }
        var limits: [Limit] = []
        for line in groups.split(separator: "\n") {
            guard let group = parseGroup(line, controller: controller) else { continue }
            for folder in ancestors(of: group.path) {
                for mount in group.mounts {
                    let path = mount + folder
                    let limit = group.version == 2 ? version2(path) : version1(path)
                    guard let limit else { continue }
                    limits.append(limit)
                    break
                }
            }
        }
        return limits
    }

    struct Group {
        var version: Int
        /// The possible mount points of the group's hierarchy.
        var mounts: [String]
        var path: String
    }

    /// Parses a line of /proc/self/cgroup, `id:controllers:path`, if it applies to the controller.
    /// In version 2 that line is `0::…`; in version 1 it lists the controller. Version 1 is mounted
    /// under the controller's name, or the names of all controllers that share the hierarchy.
    static func parseGroup(_ line: Substring, controller: String) -> Group? {
        let fields = line.split(separator: ":", maxSplits: 2, omittingEmptySubsequences: false)
        guard fields.count == 3 else { return nil }
        let root = "/sys/fs/cgroup"
        if fields[0] == "0" && fields[1].isEmpty {
            return Group(version: 2, mounts: [root, "\(root)/unified"], path: String(fields[2]))
        }
        let names = fields[1].split(separator: ",")
        guard names.contains(controller[...]) else { return nil }
        let mounts = [controller[...], fields[1], names.reversed().joined(separator: ",")[...]]
        return Group(version: 1, mounts: mounts.map { "\(root)/\($0)" }, path: String(fields[2]))
    }

    /// The paths of the group and its ancestors. The last is the mount's root, an empty path.
    static func ancestors(of path: String) -> [String] {
        var names = path.split(separator: "/")
        var folders: [String] = []
        while !names.isEmpty {
            folders.append("/" + names.joined(separator: "/"))
            names.removeLast()
        }
        return folders + [""]
    }
}
