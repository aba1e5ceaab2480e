import Glibc

/// A place on earth as a number of 52 bits, whose first bits name a rectangle that the place is in.
///
/// The bits of longitude and latitude alternate, longitude first. Redis keeps the number as the
/// score of a sorted set, so nearby places usually have close scores.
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
            let (here, there) = (radians(latitude), radians(other.latitude))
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

    private init(steps: Int, x: UInt64, y: UInt64) {
        (self.steps, self.x, self.y) = (steps, x, y)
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

    private static func clamp(_ value: Double, _ range: ClosedRange<Double>) -> Double {
        min(max(value, range.lowerBound), range.upperBound)
    }

    private init(bits: UInt64, steps: Int) {
        (self.steps, x, y) = (steps, 0, 0)
        for step in 0..<32 {
            x |= (bits >> UInt64(2 * step + 1) & 1) << UInt64(step)
            y |= (bits >> UInt64(2 * step) & 1) << UInt64(step)
        }
    }

    var bits: UInt64 {
        var bits: UInt64 = 0
        for step in 0..<32 {
            bits |= (x >> UInt64(step) & 1) << UInt64(2 * step + 1)
            bits |= (y >> UInt64(step) & 1) << UInt64(2 * step)
        }
        return bits
    }

    /// The half-open range of scores of all places in this rectangle.
    var scores: Range<Double> {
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
        func edge(_ number: UInt64, _ range: ClosedRange<Double>) -> Double {
            range.lowerBound + Double(number) / scale * (range.upperBound - range.lowerBound)
        }
        return Area(
            west: edge(x, Self.longitudes), east: edge(x + 1, Self.longitudes),
            south: edge(y, Self.latitudes), north: edge(y + 1, Self.latitudes))
    }

    /// The rectangle at this offset to the east and north. The map wraps around.
    func moved(_ east: Int, _ north: Int) -> Geohash {
        let mask: UInt64 = 1 << UInt64(steps) - 1
        return Geohash(
            steps: steps, x: (x &+ UInt64(bitPattern: Int64(east))) & mask,
            y: (y &+ UInt64(bitPattern: Int64(north))) & mask)
    }

    /// The standard geohash of eleven letters. Its latitude range includes the poles.
    public static func text(of point: Point) -> String {
        let letters = Array("0123456789bcdefghjkmnpqrstuvwxyz")
        let bits = Geohash(point, steps: stepsMax, latitudes: -90...90).bits
        var text = ""
        for place in 1...10 { text.append(letters[Int(bits >> UInt64(52 - place * 5) & 31)]) }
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

    /// Meters from the center; nil: the place is outside.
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

    /// The score ranges to search, in Redis' order: at most nine rectangles that cover the shape.
    public var scores: [Range<Double>] {
        let (halfWidthM, halfHeightM, reachM) =
            switch extent {
            case .circle(let radiusM): (radiusM, radiusM, radiusM)
            case .box(let widthM, let heightM):
                (
                    widthM / 2, heightM / 2,
                    (widthM * widthM / 4 + heightM * heightM / 4).squareRoot()
                )
            }
        let up = degrees(halfHeightM / earthRadiusM)
        // A degree of longitude is shorter towards the pole, so the shape spans more degrees there.
        let farther = center.latitude < 0 ? center.latitude - up : center.latitude + up
        let aside = degrees(halfWidthM / earthRadiusM / cos(radians(farther)))
        let wanted = Geohash.Area(
            west: center.longitude - aside, east: center.longitude + aside,
            south: center.latitude - up, north: center.latitude + up)
        var steps = Self.steps(for: reachM, at: center.latitude)
        var middle = Geohash(center, steps: steps)
        let isTooSmall =
            middle.moved(0, 1).area.north < wanted.north
            || middle.moved(0, -1).area.south > wanted.south
            || middle.moved(1, 0).area.east < wanted.east
            || middle.moved(-1, 0).area.west > wanted.west
        if steps > 1, isTooSmall {
            steps -= 1
            middle = Geohash(center, steps: steps)
        }
        let area = middle.area
        let moves = [
            (0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1),
        ]
        var ranges: [Range<Double>] = []
        for (east, north) in moves {
            if steps >= 2 {
                if north < 0, area.south < wanted.south { continue }
                if north > 0, area.north > wanted.north { continue }
                if east < 0, area.west < wanted.west { continue }
                if east > 0, area.east > wanted.east { continue }
            }
            // At a low precision, several of the nine rectangles are the same.
            let range = middle.moved(east, north).scores
            if !ranges.contains(range) { ranges.append(range) }
        }
        return ranges
    }

    /// The finest precision at which nine rectangles still cover `reachM` at this latitude.
    private static func steps(for reachM: Double, at latitude: Double) -> Int {
        if reachM == 0 { return Geohash.stepsMax }
        let mapM = 20037726.37
        var steps = -1
        var reachM = reachM
        while reachM < mapM {
            reachM *= 2
            steps += 1
        }
        if abs(latitude) > 66 { steps -= 1 }
        if abs(latitude) > 80 { steps -= 1 }
        return min(max(steps, 1), Geohash.stepsMax)
    }
}

private let earthRadiusM = 6372797.560856

private func radians(_ degrees: Double) -> Double { degrees * (Double.pi / 180) }
private func degrees(_ radians: Double) -> Double { radians / (Double.pi / 180) }
