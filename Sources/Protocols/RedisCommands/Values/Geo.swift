import Keyspace
import Machine
import Safety
import Storage
import Wire

/// Geographic positions, stored as members of a sorted set: GEOADD, GEOSEARCH and others.
extension Call {
    /// Longitude and latitude; nil when the error has been written.
    private func parseGeoPoint(at index: Int) -> Geohash.Point? {
        guard let longitude = RESPNumber.parseDouble(arguments[index]),
            let latitude = RESPNumber.parseDouble(arguments[index + 1])
        else {
            out.writeError(RedisError.notFloat)
            return nil
        }
        let point = Geohash.Point(longitude: longitude, latitude: latitude)
        guard point.isOnMap else {
            out.writeError(
                "ERR invalid longitude,latitude pair ",
                Self.formatDecimal(longitude, digits: 6) + ","
                    + Self.formatDecimal(latitude, digits: 6))
            return nil
        }
        return point
    }

    /// A number with `digits` decimal places.
    private static func formatDecimal(_ value: Double, digits: Int) -> String {
        var scale = 1.0
        for _ in 0..<digits { scale *= 10 }
        let scaled = (value * scale).rounded(.toNearestOrEven)
        guard abs(scaled) < 0x1p63 else { return "\(value)" }
        let all = String(Int64(scaled).magnitude)
        let padded = String(repeating: "0", count: max(0, digits + 1 - all.count)) + all
        let sign = scaled < 0 ? "-" : ""
        return sign + padded.dropLast(digits) + "." + padded.suffix(digits)
    }

    /// How many meters a unit has; nil when the error has been written.
    private func parseUnitMeters(_ argument: RawSpan) -> Double? {
        if argument.equalsOption("m") { return 1 }
        if argument.equalsOption("km") { return 1000 }
        if argument.equalsOption("ft") { return 0.3048 }
        if argument.equalsOption("mi") { return 1609.34 }
        out.writeError("ERR unsupported unit provided. please use M, KM, FT, MI")
        return nil
    }

    // MARK: Single locations

    func addGeoMembers() {
        var first = 2
        var options = AddOptions()
        while first < arguments.count {
            let argument = arguments[first]
            if argument.equalsOption("nx") {
                options.onlyNew = true
            } else if argument.equalsOption("xx") {
                options.onlyExisting = true
            } else if argument.equalsOption("ch") {
                options.countsChanges = true
            } else {
                break
            }
            first += 1
        }
        guard arguments.count > first, (arguments.count - first) % 3 == 0,
            !(options.onlyNew && options.onlyExisting)
        else { return out.writeError(RedisError.syntax) }
        func parseScore(at index: Int) -> Double? {
            parseGeoPoint(at: index).map(Geohash.score(of:))
        }
        if arguments.count > 5 {
            addSortedSetMembers(options, from: first, scoreArguments: 2) { parseScore(at: $0) }
        } else if let score = parseScore(at: first) {
            addSortedSetMember(score: score)
        }
    }

    func replyWithGeoPositions() {
        guard let members = lookUpMembers(arguments[1], .sortedSet) else { return }
        out.beginArray(arguments.count - 2)
        for index in 2..<max(2, arguments.count) {
            let score = unsafe members.score(of: arguments[index])
            if metadata.command == .geohash {
                guard let score else {
                    out.writeNull()
                    continue
                }
                out.writeBulk(Geohash.base32Text(of: Geohash.point(ofScore: score)))
            } else if let score {
                write(Geohash.point(ofScore: score))
            } else {
                out.writeNullArray()
            }
        }
    }

    private func write(_ point: Geohash.Point) {
        out.beginArray(2)
        for coordinate in [point.longitude, point.latitude] {
            RESPNumber.withText(of: RESPNumber.Long(coordinate)) { text in
                guard out.version == 3 else { return out.writeBulk(text) }
                out.writeRaw(byte: UInt8(ascii: ","))
                out.writeRaw(text)
                out.endLine()
            }
        }
    }

    func replyWithGeoDistance() {
        var meters = 1.0
        if arguments.count == 5 {
            guard let unit = parseUnitMeters(arguments[4]) else { return }
            meters = unit
        } else if arguments.count > 5 {
            return out.writeError(RedisError.syntax)
        }
        guard let members = lookUpMembers(arguments[1], .sortedSet) else { return }
        guard let one = unsafe members.score(of: arguments[2]),
            let other = unsafe members.score(of: arguments[3])
        else { return out.writeNull() }
        let distance = Geohash.point(ofScore: one).distance(to: Geohash.point(ofScore: other))
        out.writeBulk(Self.formatDecimal(distance / meters, digits: 4))
    }

    // MARK: Searching

    fileprivate struct GeoSearch {
        var center: Geohash.Point? = nil
        var extent: GeoShape.Extent? = nil
        var unitM = 1.0
        var fromMember = false
        var fromPoint = false
        var withDistance = false
        var withHash = false
        var withPoint = false
        var isAscending: Bool? = nil
        var count = 0
        var isAny = false
        /// The position of the destination key among the arguments.
        var target: Int? = nil
        var storesDistance = false
    }

    @unsafe private struct GeoMatch {
        var name: UnsafeRawBufferPointer
        var score: Double
        var point: Geohash.Point
        var distanceM: Double
    }

    func searchGeoMembers() {
        let source = arguments[metadata.command == .geosearchstore ? 2 : 1]
        guard let members = lookUpSource(source, .sortedSet) else { return }
        // Another shard may have lent a plain set, which other commands accept as a sorted set.
        guard members.kind == .sortedSet else { return out.writeError(RedisError.wrongType) }
        guard let search = unsafe parseGeoSearch(members) else { return }
        var found: [GeoMatch] = unsafe []
        if let center = search.center, let extent = search.extent {
            let shape = GeoShape(center: center, extent: extent)
            unsafe found = findGeoMatches(
                in: members, within: shape, limit: search.isAny ? search.count : .max)
        }
        let isSorted = search.isAscending != nil || search.count > 0 && !search.isAny
        if isSorted {
            let isAscending = search.isAscending ?? true
            unsafe found.sort {
                unsafe isAscending ? $0.distanceM < $1.distanceM : $0.distanceM > $1.distanceM
            }
        }
        if search.count > 0, unsafe found.count > search.count {
            unsafe found.removeLast(found.count - search.count)
        }
        let bytes = unsafe found.reduce(0) { unsafe $0 + $1.name.count }
        guard ensureMemoryToCopy(bytes) else { return }
        guard let target = search.target else {
            return unsafe writeGeoMatches(found, for: search)
        }
        scratch.members.reset(to: .sortedSet, seed: Randomness.uint64())
        for index in unsafe found.indices {
            let one = unsafe found[index]
            let score = unsafe search.storesDistance ? one.distanceM / search.unitM : one.score
            unsafe scratch.members.put(one.name.bytes, score: score, isNew: true)
        }
        let event: KeyEvent =
            metadata.command == .geosearchstore ? .geosearchstore : .georadiusstore
        var walk = MembersWalk()
        _ = storeGatheredMembers(&walk, key: arguments[target], event: event)
    }

    /// Estimates the microseconds of a search by the members near its area.
    func geoSearchEffortUs() -> Int {
        let source = arguments[metadata.command == .geosearchstore ? 2 : 1]
        guard let members = readableMembers(source, in: context.table), members.kind == .sortedSet,
            let search = unsafe parseGeoSearch(members),
            let center = search.center, let extent = search.extent
        else { return 1 }
        var near = 0
        for scores in GeoShape(center: center, extent: extent).scoreRanges {
            unsafe near += members.count(before: scores.upperBound, inclusive: false)
            unsafe near -= members.count(before: scores.lowerBound, inclusive: false)
        }
        let isPlain = search.target == nil && !search.withDistance && !search.withPoint
        let found = search.count > 0 ? min(near, search.count) : near
        return near + found * ((isPlain ? 0 : 5) + members.bytes / members.count / 256) + 1
    }

    private func findGeoMatches(in members: Members, within shape: GeoShape, limit: Int)
        -> [GeoMatch]
    {
        var found: [GeoMatch] = unsafe []
        for scores in shape.scoreRanges where unsafe found.count < limit {
            let first = unsafe members.count(before: scores.lowerBound, inclusive: false)
            let last = unsafe members.count(before: scores.upperBound, inclusive: false)
            guard first < last else { continue }
            unsafe members.forEach(first..<last) { member in
                guard unsafe found.count < limit else { return }
                let point = Geohash.point(ofScore: member.score)
                guard let distance = shape.distance(to: point) else { return }
                unsafe found.append(
                    GeoMatch(
                        name: member.name.unsafeBuffer, score: member.score, point: point,
                        distanceM: distance))
            }
        }
        return unsafe found
    }

    private func writeGeoMatches(_ found: [GeoMatch], for search: GeoSearch) {
        let more = [search.withDistance, search.withHash, search.withPoint].count { $0 }
        unsafe out.beginArray(found.count)
        for index in unsafe found.indices {
            let one = unsafe found[index]
            if more > 0 { out.beginArray(1 + more) }
            unsafe out.writeBulk(one.name)
            if search.withDistance {
                unsafe out.writeBulk(Self.formatDecimal(one.distanceM / search.unitM, digits: 4))
            }
            if search.withHash { unsafe out.writeInteger(Int64(one.score)) }
            if search.withPoint { unsafe write(one.point) }
        }
    }

    // MARK: Options

    /// Parses a radius and its unit. False: the error has been written.
    private func parseRadius(at index: Int, into search: inout GeoSearch) -> Bool {
        guard let radius = RESPNumber.parseDouble(arguments[index]) else {
            out.writeError("ERR need numeric radius")
            return false
        }
        guard radius >= 0 else {
            out.writeError("ERR radius cannot be negative")
            return false
        }
        guard let unit = parseUnitMeters(arguments[index + 1]) else { return false }
        search.unitM = unit
        search.extent = .circle(radiusM: radius * unit)
        return true
    }

    private func parseBox(at index: Int, into search: inout GeoSearch) -> Bool {
        guard let width = RESPNumber.parseDouble(arguments[index]) else {
            out.writeError("ERR need numeric width")
            return false
        }
        guard let height = RESPNumber.parseDouble(arguments[index + 1]) else {
            out.writeError("ERR need numeric height")
            return false
        }
        guard width >= 0, height >= 0 else {
            out.writeError("ERR height or width cannot be negative")
            return false
        }
        guard let unit = parseUnitMeters(arguments[index + 2]) else { return false }
        search.unitM = unit
        search.extent = .box(widthM: width * unit, heightM: height * unit)
        return true
    }

    /// Centers the search on a member. False: the member does not exist, and the error has been
    /// written.
    @unsafe private func centerSearch(
        onMember name: RawSpan, of members: Members, search: inout GeoSearch
    )
        -> Bool
    {
        // The options are validated even if the key does not exist.
        if members.isEmpty { return true }
        guard let score = unsafe members.score(of: name) else {
            out.writeError("ERR could not decode requested zset member")
            return false
        }
        search.center = Geohash.point(ofScore: score)
        return true
    }

    @unsafe private func parseGeoSearch(_ members: Members) -> GeoSearch? {
        var search = GeoSearch()
        var index: Int
        var mayStore = false
        switch metadata.command {
        case .georadius, .georadiusRO:
            guard let center = parseGeoPoint(at: 2),
                parseRadius(at: 4, into: &search)
            else { return nil }
            search.center = center
            index = 6
            mayStore = metadata.command == .georadius
        case .georadiusbymember, .georadiusbymemberRO:
            if !members.isEmpty {
                guard unsafe centerSearch(onMember: arguments[2], of: members, search: &search),
                    parseRadius(at: 3, into: &search)
                else {
                    return nil
                }
            }
            index = 5
            mayStore = metadata.command == .georadiusbymember
        case .geosearchstore:
            search.target = 1
            index = 3
        default: index = 2
        }
        let isSearch = metadata.command == .geosearch || metadata.command == .geosearchstore
        while index < arguments.count {
            let option = arguments[index]
            let left = arguments.count - index - 1
            if option.equalsOption("withdist") {
                search.withDistance = true
            } else if option.equalsOption("withhash") {
                search.withHash = true
            } else if option.equalsOption("withcoord") {
                search.withPoint = true
            } else if option.equalsOption("any") {
                search.isAny = true
            } else if option.equalsOption("asc") {
                search.isAscending = true
            } else if option.equalsOption("desc") {
                search.isAscending = false
            } else if left >= 1, option.equalsOption("count") {
                guard let count = parseInteger(arguments[index + 1]) else { return nil }
                guard count > 0 else {
                    out.writeError("ERR COUNT must be > 0")
                    return nil
                }
                search.count = Int(count)
                index += 1
            } else if mayStore, left >= 1,
                option.equalsOption("store") || option.equalsOption("storedist")
            {
                search.target = index + 1
                search.storesDistance = option.equalsOption("storedist")
                index += 1
            } else if metadata.command == .geosearchstore, option.equalsOption("storedist") {
                search.storesDistance = true
            } else if isSearch, left >= 1, !search.fromPoint, option.equalsOption("frommember") {
                guard
                    unsafe centerSearch(
                        onMember: arguments[index + 1], of: members, search: &search)
                else { return nil }
                search.fromMember = true
                index += 1
            } else if isSearch, left >= 2, !search.fromMember, option.equalsOption("fromlonlat") {
                guard let center = parseGeoPoint(at: index + 1) else { return nil }
                search.center = center
                search.fromPoint = true
                index += 2
            } else if isSearch, left >= 2, !search.isBox, option.equalsOption("byradius") {
                guard parseRadius(at: index + 1, into: &search) else { return nil }
                index += 2
            } else if isSearch, left >= 3, !search.isCircle, option.equalsOption("bybox") {
                guard parseBox(at: index + 1, into: &search) else { return nil }
                index += 3
            } else {
                out.writeError(RedisError.syntax)
                return nil
            }
            index += 1
        }
        return validateGeoSearch(search, command: metadata.command, isSearch: isSearch)
            ? search : nil
    }

    /// Whether the options are compatible; if not, the error has been written.
    private func validateGeoSearch(_ search: GeoSearch, command: RESPCommand, isSearch: Bool)
        -> Bool
    {
        if search.target != nil, search.withDistance || search.withHash || search.withPoint {
            out.writeError(
                isSearch
                    ? "ERR GEOSEARCHSTORE is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
                    : "ERR STORE option in GEORADIUS is not compatible with WITHDIST, WITHHASH and WITHCOORD options"
            )
            return false
        }
        if isSearch, !search.fromMember, !search.fromPoint {
            out.beginError("ERR exactly one of FROMMEMBER or FROMLONLAT can be specified for ")
        } else if isSearch, search.extent == nil {
            out.beginError("ERR exactly one of BYRADIUS and BYBOX can be specified for ")
        } else if search.isAny, search.count == 0 {
            out.writeError("ERR the ANY argument requires COUNT argument")
            return false
        } else {
            return true
        }
        out.writePrintable(arguments[0])
        out.endLine()
        return false
    }
}

extension Call.GeoSearch {
    fileprivate var isBox: Bool { if case .box = extent { true } else { false } }
    fileprivate var isCircle: Bool { if case .circle = extent { true } else { false } }
}
