import Glibc

/// A location on earth as a number of 52 bits, whose first bits name a rectangle that contains the
/// location.
///
/// The bits of longitude and latitude alternate, longitude first. Redis keeps the number as the
/// score of a sorted set, so nearby locations usually have close scores.
public struct Geohash: Equatable, Sendable {
    /// The coordinate ranges of the map, which excludes the poles.
    public static let longitudes = -180.0...180.0
    public static let latitudes = -85.05112878...85.05112878
    static let stepsMax = 26

    /// Bits of each coordinate.
    var steps: Int
    var x: UInt64
    var y: UInt64

    public struct Point: Equatable, Sendable {
        public var longitude: Double
        public var latitude: Double

        public init(longitude: Double, latitude: Double) {
            self.longitude = longitude
            self.latitude = latitude
        }

        public var isOnMap: Bool {
            Geohash.longitudes.contains(longitude) && Geohash.latitudes.contains(latitude)
        }

        /// The distance in meters along the earth's surface.
        public func distance(to other: Point) -> Double {
            let v = sin((radians(other.longitude) - radians(longitude)) / 2)
            if v == 0 { return distance(toLatitude: other.latitude) }
            let here = radians(latitude)
            let there = radians(other.latitude)
            let u = sin((there - here) / 2)
            let a = u * u + cos(here) * cos(there) * v * v
            return 2 * earthRadiusM * asin(a.squareRoot())
        }

        func distance(toLatitude other: Double) -> Double {
            earthRadiusM * abs(radians(other) - radians(latitude))
        }
    }

    init(_ point: Point, steps: Int, latitudes: ClosedRange<Double> = Geohash.latitudes) {
        self.steps = steps
        let scale = Double(1 << steps)
        let across = Geohash.longitudes
        x = UInt64(
            (point.longitude - across.lowerBound) / (across.upperBound - across.lowerBound) * scale)
        y = UInt64(
            (point.latitude - latitudes.lowerBound)
                / (latitudes.upperBound - latitudes.lowerBound) * scale)
    }

    init(steps: Int, x: UInt64, y: UInt64) {
        self.steps = steps
        self.x = x
        self.y = y
    }

    // MARK: Scores

    public static func score(of point: Point) -> Double {
        Double(Geohash(point, steps: stepsMax).bits)
    }

    /// The middle of the smallest rectangle that a score names.
    public static func point(ofScore score: Double) -> Point {
        let bits = score >= 0 && score < 0x1p63 ? UInt64(score) : 0
        let area = Geohash(bits: bits, steps: stepsMax).area
        return Point(
            longitude: clamp((area.west + area.east) / 2, longitudes),
            latitude: clamp((area.south + area.north) / 2, latitudes))
    }

    static func clamp(_ value: Double, _ range: ClosedRange<Double>) -> Double {
        min(max(value, range.lowerBound), range.upperBound)
    }

    private init(bits: UInt64, steps: Int) {
        self.steps = steps
        x = Self.evenBits(of: bits >> 1)
        y = Self.evenBits(of: bits)
    }

    var bits: UInt64 { Self.spreadToEvenBits(x) << 1 | Self.spreadToEvenBits(y) }

    /// Packs every second bit into the lower half. Each step joins neighbouring groups of bits.
    private static func evenBits(of bits: UInt64) -> UInt64 {
        var bits = bits & 0x5555_5555_5555_5555
        bits = (bits | bits >> 1) & 0x3333_3333_3333_3333
        bits = (bits | bits >> 2) & 0x0F0F_0F0F_0F0F_0F0F
        bits = (bits | bits >> 4) & 0x00FF_00FF_00FF_00FF
        bits = (bits | bits >> 8) & 0x0000_FFFF_0000_FFFF
        return (bits | bits >> 16) & 0xFFFF_FFFF
    }

    /// The inverse of `evenBits`.
    private static func spreadToEvenBits(_ half: UInt64) -> UInt64 {
        var bits = half & 0xFFFF_FFFF
        bits = (bits | bits << 16) & 0x0000_FFFF_0000_FFFF
        bits = (bits | bits << 8) & 0x00FF_00FF_00FF_00FF
        bits = (bits | bits << 4) & 0x0F0F_0F0F_0F0F_0F0F
        bits = (bits | bits << 2) & 0x3333_3333_3333_3333
        return (bits | bits << 1) & 0x5555_5555_5555_5555
    }

    /// The half-open range of scores of all locations in this rectangle.
    var scoreRange: Range<Double> {
        let shift = UInt64(2 * (Self.stepsMax - steps))
        return Double(bits << shift)..<Double((bits + 1) << shift)
    }

    // MARK: Rectangles

    struct Area {
        var west: Double
        var east: Double
        var south: Double
        var north: Double
    }

    var area: Area {
        let scale = Double(1 << steps)
        func cellEdge(_ index: UInt64, _ range: ClosedRange<Double>) -> Double {
            range.lowerBound + Double(index) / scale * (range.upperBound - range.lowerBound)
        }
        return Area(
            west: cellEdge(x, Self.longitudes), east: cellEdge(x + 1, Self.longitudes),
            south: cellEdge(y, Self.latitudes), north: cellEdge(y + 1, Self.latitudes))
    }

    /// The standard geohash of eleven letters. Its latitude range includes the poles.
    public static func base32Text(of point: Point) -> String {
        let letters = Array("0123456789bcdefghjkmnpqrstuvwxyz")
        let bits = Geohash(point, steps: stepsMax, latitudes: -90...90).bits
        var text = ""
        for index in 1...10 { text.append(letters[Int(bits >> UInt64(52 - index * 5) & 31)]) }
        // 52 bits fill only ten letters, so the eleventh is always 0.
        return text + "0"
    }
}

/// The search area of GEOSEARCH: a circle or a rectangle around a point.
public struct GeoShape: Sendable {
    public enum Extent: Sendable {
        case circle(radiusM: Double)
        case box(widthM: Double, heightM: Double)
    }

    public var center: Geohash.Point
    public var extent: Extent

    public init(center: Geohash.Point, extent: Extent) {
        self.center = center
        self.extent = extent
    }

    /// Meters from the center; nil: the location is outside.
    public func distance(to point: Geohash.Point) -> Double? {
        switch extent {
        case .circle(let radiusM):
            let distance = center.distance(to: point)
            return distance > radiusM ? nil : distance
        case .box(let widthM, let heightM):
            if point.distance(toLatitude: center.latitude) > heightM / 2 { return nil }
            let beside = Geohash.Point(longitude: center.longitude, latitude: point.latitude)
            if point.distance(to: beside) > widthM / 2 { return nil }
            return center.distance(to: point)
        }
    }

    /// Each range of scores costs two searches in the sorted set. More would fit the shape closer.
    static let rangesMax = 9

    /// Ranges of scores that hold every location in the shape, and no location twice.
    ///
    /// They are the cells that the shape's bounds touch, on the finest grid that needs no more than
    /// `rangesMax`. Those around the center are first, so `COUNT n ANY` begins with nearby
    /// locations.
    public var scoreRanges: [Range<Double>] {
        let corners = bounds.map { area in
            (
                low: Self.cell(longitude: area.west, latitude: area.south),
                high: Self.cell(longitude: area.east, latitude: area.north)
            )
        }
        // Dropping the last bit of both coordinates joins four cells into one.
        func cellCount(dropping bits: Int) -> UInt64 {
            var count: UInt64 = 0
            for (low, high) in corners {
                let columns: UInt64 = (high.x >> bits) - (low.x >> bits) + 1
                let rows: UInt64 = (high.y >> bits) - (low.y >> bits) + 1
                count += columns * rows
            }
            return count
        }
        var bits = 0
        while cellCount(dropping: bits) > Self.rangesMax { bits += 1 }
        let steps = Geohash.stepsMax - bits
        var cells: [Range<Double>] = []
        for (low, high) in corners {
            for x in (low.x >> bits)...(high.x >> bits) {
                for y in (low.y >> bits)...(high.y >> bits) {
                    let scores = Geohash(steps: steps, x: x, y: y).scoreRange
                    if !cells.contains(scores) { cells.append(scores) }
                }
            }
        }
        cells.sort { $0.lowerBound < $1.lowerBound }
        // The center's cell on the next coarser grid, but never the whole map.
        let near = Geohash(center, steps: max(steps - 1, 1)).scoreRange
        return cells.filter { near.overlaps($0) } + cells.filter { !near.overlaps($0) }
    }

    /// The smallest cell at a point, or at the nearest edge of the map.
    private static func cell(longitude: Double, latitude: Double) -> Geohash {
        let point = Geohash.Point(
            longitude: Geohash.clamp(longitude, Geohash.longitudes),
            latitude: Geohash.clamp(latitude, Geohash.latitudes))
        return Geohash(point, steps: Geohash.stepsMax)
    }

    /// A rectangle of degrees around the shape, and its copy for the other side of the date line if
    /// it reaches there. Both may stick out of the map.
    private var bounds: [Geohash.Area] {
        // About a meter, which is more than any error of rounding.
        let margin = 1e-5
        let across = degrees(longitudeReach) + margin
        let up = degrees(latitudeReach) + margin
        var middles = [center.longitude]
        if center.longitude + across >= 180 { middles.append(center.longitude - 360) }
        if center.longitude - across <= -180 { middles.append(center.longitude + 360) }
        if across >= 180 { middles = [0] }
        return middles.map { middle in
            Geohash.Area(
                west: middle - across, east: middle + across,
                south: center.latitude - up, north: center.latitude + up)
        }
    }

    /// How far north or south of the center a location in the shape can be, in radians.
    private var latitudeReach: Double {
        switch extent {
        case .circle(let radiusM): radiusM / earthRadiusM
        case .box(_, let heightM): heightM / 2 / earthRadiusM
        }
    }

    /// How far east or west of the center a location in the shape can be, in radians.
    private var longitudeReach: Double {
        let latitude = radians(abs(center.latitude))
        switch extent {
        case .circle:
            // A circle around a pole has every longitude. Any other touches two meridians, at a
            // right angle to its radius, and the law of sines gives the angle at the pole.
            guard latitude + latitudeReach < .pi / 2 else { return .pi }
            return asin(min(1, sin(latitudeReach) / cos(latitude)))
        case .box(let widthM, _):
            // A box spans the most degrees where it is nearest to a pole. This is the haversine
            // formula for two points of that latitude, solved for the longitude.
            let nearest = min(latitude + latitudeReach, radians(Geohash.latitudes.upperBound))
            let half = min(widthM / 2 / earthRadiusM, .pi) / 2
            return 2 * asin(min(1, sin(half) / cos(nearest)))
        }
    }
}

private let earthRadiusM = 6372797.560856

private func radians(_ degrees: Double) -> Double { degrees * (Double.pi / 180) }
private func degrees(_ radians: Double) -> Double { radians / (Double.pi / 180) }
