import Keyspace
import Machine
import Safety
import Storage
import Wire

/// Geographic positions, stored as members of a sorted set: GEOADD, GEOSEARCH and others.
extension Call {
    /// Longitude and latitude; nil when the error has been written.
    private func point(at place: Int) -> Geohash.Point? {
        guard let longitude = RESPNumber.parseDouble(words[place]),
            let latitude = RESPNumber.parseDouble(words[place + 1])
        else {
            out.writeError(RedisError.notFloat)
            return nil
        }
        let point = Geohash.Point(longitude: longitude, latitude: latitude)
        guard point.isOnMap else {
            out.error(
                "ERR invalid longitude,latitude pair ",
                Self.decimal(longitude, digits: 6) + "," + Self.decimal(latitude, digits: 6))
            return nil
        }
        return point
    }

    /// A number with `digits` decimal places.
    private static func decimal(_ value: Double, digits: Int) -> String {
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
    private func unitM(_ word: RawSpan) -> Double? {
        if word.equalsOption("m") { return 1 }
        if word.equalsOption("km") { return 1000 }
        if word.equalsOption("ft") { return 0.3048 }
        if word.equalsOption("mi") { return 1609.34 }
        out.writeError("ERR unsupported unit provided. please use M, KM, FT, MI")
        return nil
    }

    // MARK: Single places

    func addPlaces() {
        var first = 2
        var onlyNew = false
        var onlyThere = false
        while first < words.count {
            let word = words[first]
            if word.equalsOption("nx") {
                onlyNew = true
            } else if word.equalsOption("xx") {
                onlyThere = true
            } else if !word.equalsOption("ch") {
                break
            }
            first += 1
        }
        guard (words.count - first) % 3 == 0, !(onlyNew && onlyThere) else {
            return out.writeError(RedisError.syntax)
        }
        // GEOADD runs as the equivalent ZADD.
        var added = [Array("zadd".utf8)]
        for place in 1..<first { added.append(Array(words[place])) }
        for place in stride(from: first, to: words.count, by: 3) {
            guard let point = point(at: place) else { return }
            added.append(Array("\(UInt64(Geohash.score(of: point)))".utf8))
            added.append(Array(words[place + 2]))
        }
        PackedCommand(added).withWords { with($0).addScores() }
    }

    func showPlaces() {
        guard let members = lookMembers(words[1], .sortedSet) else { return }
        out.beginArray(words.count - 2)
        for place in 2..<max(2, words.count) {
            let score = unsafe members.score(of: words[place])
            if facts.command == .geohash {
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

    func placesDistance() {
        var meters = 1.0
        if words.count == 5 {
            guard let unit = unitM(words[4]) else { return }
            meters = unit
        } else if words.count > 5 {
            return out.writeError(RedisError.syntax)
        }
        guard let members = lookMembers(words[1], .sortedSet) else { return }
        guard let one = unsafe members.score(of: words[2]),
            let other = unsafe members.score(of: words[3])
        else { return out.writeNull() }
        let distance = Geohash.point(ofScore: one).distance(to: Geohash.point(ofScore: other))
        out.writeBulk(Self.decimal(distance / meters, digits: 4))
    }

    // MARK: Searching

    fileprivate struct PlaceSearch {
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
        /// The position of the destination key among the words.
        var target: Int? = nil
        var storesDistance = false
    }

    @unsafe private struct FoundPlace {
        var name: UnsafeRawBufferPointer
        var score: Double
        var point: Geohash.Point
        var distanceM: Double
    }

    func searchPlaces() {
        let source = words[facts.command == .geosearchstore ? 2 : 1]
        guard let members = lookSource(source, .sortedSet) else { return }
        // Another shard may have lent a plain set, which other commands accept as a sorted set.
        guard members.kind == .sortedSet else { return out.writeError(RedisError.wrongType) }
        guard let search = unsafe placeSearch(members) else { return }
        var found: [FoundPlace] = unsafe []
        if let center = search.center, let extent = search.extent {
            let shape = GeoShape(center: center, extent: extent)
            unsafe found = placesFound(members, shape, search.isAny ? search.count : .max)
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
        guard ensureRoomToCopy(bytes) else { return }
        guard let target = search.target else {
            return unsafe write(found, search)
        }
        scratch.members.reset(to: .sortedSet, seed: Randomness.uint64())
        for place in unsafe found.indices {
            let one = unsafe found[place]
            let score = unsafe search.storesDistance ? one.distanceM / search.unitM : one.score
            unsafe scratch.members.put(one.name.bytes, score: score)
        }
        let event: KeyEvent = facts.command == .geosearchstore ? .geosearchstore : .georadiusstore
        var walk = MembersWalk()
        _ = storeMembers(&walk, words[target], event)
    }

    /// Estimates the microseconds of a search by the places near its area.
    func effortOfSearch() -> Int {
        let source = words[facts.command == .geosearchstore ? 2 : 1]
        guard let members = peekMembers(source, context.table), members.kind == .sortedSet,
            let search = unsafe placeSearch(members),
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

    private func placesFound(_ members: Members, _ shape: GeoShape, _ most: Int) -> [FoundPlace] {
        var found: [FoundPlace] = unsafe []
        for scores in shape.scoreRanges where unsafe found.count < most {
            let first = unsafe members.count(before: scores.lowerBound, inclusive: false)
            let last = unsafe members.count(before: scores.upperBound, inclusive: false)
            guard first < last else { continue }
            unsafe members.forEach(first..<last) { member in
                guard unsafe found.count < most else { return }
                let point = Geohash.point(ofScore: member.score)
                guard let distance = shape.distance(to: point) else { return }
                unsafe found.append(
                    FoundPlace(
                        name: member.name.unsafeBuffer, score: member.score, point: point,
                        distanceM: distance))
            }
        }
        return unsafe found
    }

    private func write(_ found: [FoundPlace], _ search: PlaceSearch) {
        let more = [search.withDistance, search.withHash, search.withPoint].count { $0 }
        unsafe out.beginArray(found.count)
        for place in unsafe found.indices {
            let one = unsafe found[place]
            if more > 0 { out.beginArray(1 + more) }
            unsafe out.writeBulk(one.name)
            if search.withDistance {
                unsafe out.writeBulk(Self.decimal(one.distanceM / search.unitM, digits: 4))
            }
            if search.withHash { unsafe out.writeInteger(Int64(one.score)) }
            if search.withPoint { unsafe write(one.point) }
        }
    }

    // MARK: Options

    /// Parses `radius unit`. False: the error has been written.
    private func radius(at place: Int, _ search: inout PlaceSearch) -> Bool {
        guard let radius = RESPNumber.parseDouble(words[place]) else {
            out.writeError("ERR need numeric radius")
            return false
        }
        guard radius >= 0 else {
            out.writeError("ERR radius cannot be negative")
            return false
        }
        guard let unit = unitM(words[place + 1]) else { return false }
        search.unitM = unit
        search.extent = .circle(radiusM: radius * unit)
        return true
    }

    private func box(at place: Int, _ search: inout PlaceSearch) -> Bool {
        guard let width = RESPNumber.parseDouble(words[place]) else {
            out.writeError("ERR need numeric width")
            return false
        }
        guard let height = RESPNumber.parseDouble(words[place + 1]) else {
            out.writeError("ERR need numeric height")
            return false
        }
        guard width >= 0, height >= 0 else {
            out.writeError("ERR height or width cannot be negative")
            return false
        }
        guard let unit = unitM(words[place + 2]) else { return false }
        search.unitM = unit
        search.extent = .box(widthM: width * unit, heightM: height * unit)
        return true
    }

    /// Centers the search on a member. False: the member does not exist, and the error has been
    /// written.
    @unsafe private func center(_ name: RawSpan, _ members: Members, _ search: inout PlaceSearch)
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

    @unsafe private func placeSearch(_ members: Members) -> PlaceSearch? {
        var search = PlaceSearch()
        var place: Int
        var mayStore = false
        switch facts.command {
        case .georadius, .georadiusRO:
            guard let center = point(at: 2),
                radius(at: 4, &search)
            else { return nil }
            search.center = center
            place = 6
            mayStore = facts.command == .georadius
        case .georadiusbymember, .georadiusbymemberRO:
            if !members.isEmpty {
                guard unsafe center(words[2], members, &search), radius(at: 3, &search) else {
                    return nil
                }
            }
            place = 5
            mayStore = facts.command == .georadiusbymember
        case .geosearchstore:
            search.target = 1
            place = 3
        default: place = 2
        }
        let isSearch = facts.command == .geosearch || facts.command == .geosearchstore
        while place < words.count {
            let option = words[place]
            let left = words.count - place - 1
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
                guard let count = integer(words[place + 1]) else { return nil }
                guard count > 0 else {
                    out.writeError("ERR COUNT must be > 0")
                    return nil
                }
                search.count = Int(count)
                place += 1
            } else if mayStore, left >= 1,
                option.equalsOption("store") || option.equalsOption("storedist")
            {
                search.target = place + 1
                search.storesDistance = option.equalsOption("storedist")
                place += 1
            } else if facts.command == .geosearchstore, option.equalsOption("storedist") {
                search.storesDistance = true
            } else if isSearch, left >= 1, !search.fromPoint, option.equalsOption("frommember") {
                guard unsafe center(words[place + 1], members, &search) else { return nil }
                search.fromMember = true
                place += 1
            } else if isSearch, left >= 2, !search.fromMember, option.equalsOption("fromlonlat") {
                guard let center = point(at: place + 1) else { return nil }
                search.center = center
                search.fromPoint = true
                place += 2
            } else if isSearch, left >= 2, !search.isBox, option.equalsOption("byradius") {
                guard radius(at: place + 1, &search) else { return nil }
                place += 2
            } else if isSearch, left >= 3, !search.isCircle, option.equalsOption("bybox") {
                guard box(at: place + 1, &search) else { return nil }
                place += 3
            } else {
                out.writeError(RedisError.syntax)
                return nil
            }
            place += 1
        }
        return isWhole(search, facts.command, isSearch) ? search : nil
    }

    /// Whether the options are compatible; if not, the error has been written.
    private func isWhole(_ search: PlaceSearch, _ command: RESPCommand, _ isSearch: Bool) -> Bool {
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
        out.writePrintable(words[0])
        out.endLine()
        return false
    }
}

extension Call.PlaceSearch {
    fileprivate var isBox: Bool { if case .box = extent { true } else { false } }
    fileprivate var isCircle: Bool { if case .circle = extent { true } else { false } }
}
