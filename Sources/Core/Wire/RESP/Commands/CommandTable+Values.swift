/// Rows for types that Redis keeps in strings and sorted sets: bitmaps, HyperLogLogs, geo indexes.
extension CommandTable {
    static let bits: [CommandRow] = [
        CommandRow(
            .setbit, 4, [.write, .denyoom], .one, .bitmap, "2.2.0", "key offset value",
            "Sets or clears a bit, and returns its old value."),
        CommandRow(
            .getbit, 3, [.readonly, .fast], .one, .bitmap, "2.2.0", "key offset",
            "A bit of a string."),
        CommandRow(
            .bitcount, -2, [.readonly], .one, .bitmap, "2.6.0", "key [start end [BYTE|BIT]]",
            "How many bits of a string are set.", "O(N) for N bytes"),
        CommandRow(
            .bitpos, -3, [.readonly], .one, .bitmap, "2.8.7",
            "key bit [start [end [BYTE|BIT]]]", "Where the first set or clear bit is.",
            "O(N) for N bytes"),
        CommandRow(
            .bitop, -4, [.write, .denyoom], .fromSecond, .bitmap, "2.6.0",
            "AND|OR|XOR|NOT destkey key [key ...]",
            "Stores the result of a bitwise operation on strings.",
            "O(N) for N bytes",
            acrossShards: .lend),
        CommandRow(
            .bitfield, -2, [.write, .denyoom], .one, .bitmap, "3.2.0",
            "key [GET encoding offset] [OVERFLOW WRAP|SAT|FAIL] [SET encoding offset value] [INCRBY encoding offset increment]",
            "Reads and changes integer bit fields in a string.", "O(1) for each number"),
        CommandRow(
            .bitfieldRO, -2, [.readonly, .fast], .one, .bitmap, "6.0.0",
            "key [GET encoding offset [GET encoding offset ...]]",
            "Reads integer bit fields in a string.", "O(1) for each number"),
        CommandRow(
            .lcs, -3, [.readonly], .two, .string, "7.0.0",
            "key1 key2 [LEN] [IDX] [MINMATCHLEN len] [WITHMATCHLEN]",
            "The longest common subsequence of two strings.",
            "O(N*M) for strings of N and M bytes",
            acrossShards: .lend),
    ]

    static let hyperLogLogs: [CommandRow] = [
        CommandRow(
            .pfadd, -2, [.write, .denyoom, .fast], .one, .hyperloglog, "2.8.9",
            "key [element [element ...]]", "Adds elements to a HyperLogLog."),
        CommandRow(
            .pfcount, -2, [.readonly], .all, .hyperloglog, "2.8.9", "key [key ...]",
            "The estimated number of distinct elements.", "O(N) for N keys",
            acrossShards: .lend),
        CommandRow(
            .pfmerge, -2, [.write, .denyoom], .all, .hyperloglog, "2.8.9",
            "destkey [sourcekey [sourcekey ...]]", "Merges HyperLogLogs.",
            "O(N) for N keys",
            acrossShards: .lend),
        CommandRow(
            .pfdebug, 3, [.write, .denyoom, .admin], .second, .hyperloglog, "2.8.9",
            "GETREG|DECODE|ENCODING|TODENSE key", "Inspects a HyperLogLog."),
        CommandRow(
            .pfselftest, 1, [.admin], .none, .hyperloglog, "2.8.9", "",
            "Tests the accuracy of HyperLogLogs."),
    ]

    private static let searchSyntax =
        "FROMMEMBER member|FROMLONLAT longitude latitude BYRADIUS radius M|KM|FT|MI|BYBOX width height M|KM|FT|MI [ASC|DESC] [COUNT count [ANY]]"
    private static let radiusSyntax =
        " radius M|KM|FT|MI [WITHCOORD] [WITHDIST] [WITHHASH] [COUNT count [ANY]] [ASC|DESC]"
    private static let storeSyntax = " [STORE key] [STOREDIST key]"
    private static let searchCost = "O(N+log(M)) for N members near the area, of M in all"

    static let geo: [CommandRow] = [
        CommandRow(
            .geoadd, -5, [.write, .denyoom], .one, .geo, "3.2.0",
            "key [NX|XX] [CH] longitude latitude member [longitude latitude member ...]",
            "Adds locations to a sorted set.", "O(log(N)) for each location"),
        CommandRow(
            .geodist, -4, [.readonly], .one, .geo, "3.2.0", "key member1 member2 [M|KM|FT|MI]",
            "The distance between two locations."),
        CommandRow(
            .geohash, -2, [.readonly], .one, .geo, "3.2.0", "key [member [member ...]]",
            "The geohashes of locations.", "O(1) for each location"),
        CommandRow(
            .geopos, -2, [.readonly], .one, .geo, "3.2.0", "key [member [member ...]]",
            "Longitude and latitude of locations.", "O(1) for each location"),
        CommandRow(
            .geosearch, -7, [.readonly, .scansValue], .one, .geo, "6.2.0",
            "key " + searchSyntax + " [WITHCOORD] [WITHDIST] [WITHHASH]",
            "Locations in a circle or in a rectangle.", searchCost),
        CommandRow(
            .geosearchstore, -8, [.write, .denyoom, .scansValue], .two, .geo, "6.2.0",
            "destination source " + searchSyntax + " [STOREDIST]",
            "Stores locations in a circle or in a rectangle.", searchCost,
            acrossShards: .lend),
        CommandRow(
            .georadius, -6, [.write, .denyoom, .movablekeys, .scansValue], .oneAndStored, .geo,
            "3.2.0", "key longitude latitude" + radiusSyntax + storeSyntax,
            "Locations in a circle; an old form of GEOSEARCH.", searchCost, acrossShards: .lend),
        CommandRow(
            .georadiusRO, -6, [.readonly, .scansValue], .one, .geo, "3.2.10",
            "key longitude latitude" + radiusSyntax,
            "Locations in a circle; an old form of GEOSEARCH.", searchCost),
        CommandRow(
            .georadiusbymember, -5, [.write, .denyoom, .movablekeys, .scansValue], .oneAndStored,
            .geo, "3.2.0", "key member" + radiusSyntax + storeSyntax,
            "Locations near a member; an old form of GEOSEARCH.", searchCost, acrossShards: .lend),
        CommandRow(
            .georadiusbymemberRO, -5, [.readonly, .scansValue], .one, .geo, "3.2.10",
            "key member" + radiusSyntax, "Locations near a member; an old form of GEOSEARCH.",
            searchCost),
    ]

    private static let sortSyntax =
        "key [BY pattern] [LIMIT offset count] [GET pattern [GET pattern ...]] [ASC|DESC] [ALPHA]"

    static let sorting: [CommandRow] = [
        CommandRow(
            .sort, -2, [.write, .denyoom, .movablekeys, .scansValue, .keepsValues], .oneAndStored,
            .generic, "1.0.0",
            sortSyntax + " [STORE destination]",
            "Sorts the elements of a list, set or sorted set.",
            "O(N+M*log(M)) for N elements, M of them returned",
            acrossShards: .custom),
        CommandRow(
            .sortRO, -2, [.readonly, .movablekeys, .scansValue], .oneAndStored, .generic, "7.0.0",
            sortSyntax, "Read-only SORT.",
            "O(N+M*log(M)) for N elements, M of them returned",
            acrossShards: .custom),
        CommandRow(
            .move, 3, [.write, .fast, .writesSeveralKeys], .oneAndStored, .generic, "1.0.0",
            "key db",
            "Moves a key to another database.",
            acrossShards: .move),
    ]
}
