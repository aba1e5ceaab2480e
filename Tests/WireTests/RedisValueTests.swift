import Testing

@testable import Wire

@Suite("What Redis keeps in strings and scores") struct RedisValueTests {
    private func read(_ bytes: [UInt8]) -> (HyperLogLog?, HyperLogLog.DecodingError?) {
        unsafe bytes.withUnsafeBytes { bytes -> (HyperLogLog?, HyperLogLog.DecodingError?) in
            do throws(HyperLogLog.DecodingError) {
                return (try unsafe HyperLogLog(bytes.bytes), nil)
            } catch {
                return (nil, error)
            }
        }
    }

    private func filled(_ count: Int) -> HyperLogLog {
        var one = HyperLogLog()
        for number in 0..<count {
            _ = unsafe Array("\(number)".utf8).withUnsafeBytes { unsafe one.add($0.bytes) }
        }
        return one
    }

    @Test(arguments: [0, 1, 10, 1000, 100_000])
    func `an estimate is near, and the same after it was written and read`(_ count: Int) throws {
        var one = filled(count)
        let estimate = Double(one.estimate)
        #expect(abs(estimate - Double(count)) <= max(1, Double(count) * 0.04), "\(estimate)")
        let read = try #require(read(one.encode()).0)
        #expect(read.registers == one.registers)
        #expect(read.isDense == (count >= 100_000))
    }

    @Test func `no damaged estimate is read, whatever byte was hit`() {
        var one = filled(300)
        let good = one.encode()
        for at in good.indices {
            for cut in [good.prefix(at), good[...]] {
                var bytes = Array(cut)
                if at < bytes.count { bytes[at] ^= 0x55 }
                let (whole, damage) = read(bytes)
                #expect((whole == nil) == (damage != nil))
            }
        }
        #expect(read(Array(good.dropLast())).1 == .corrupted)
        #expect(read(Array("hello".utf8)).1 == .otherValue)
    }

    @Test func `fields overflow as they were asked to`() {
        let byte = Array("u8".utf8).withUnsafeBytes { BitField($0.bytes)! }
        #expect(byte.sum(250, 10, overflow: .wrap) == 4)
        #expect(byte.sum(250, 10, overflow: .saturate) == 255)
        #expect(byte.sum(250, 10, overflow: .fail) == nil)
        #expect(byte.sum(5, -10, overflow: .saturate) == 0)
        let signed = Array("i8".utf8).withUnsafeBytes { BitField($0.bytes)! }
        #expect(signed.sum(127, 1, overflow: .wrap) == -128)
        #expect(signed.sum(-128, -1, overflow: .saturate) == -128)
        let long = Array("i64".utf8).withUnsafeBytes { BitField($0.bytes)! }
        #expect(long.sum(.max, 1, overflow: .wrap) == .min)
        #expect(long.sum(.min, -1, overflow: .saturate) == .min)
        var text = [UInt8](repeating: 0, count: 10)
        signed.write(-3, to: &text, at: 5)
        #expect(signed.read(text, at: 5) == -3)
        #expect(signed.read(text, at: 200) == 0)
    }

    @Test func `a place has the score that Redis gives it`() {
        let palermo = Geohash.Point(longitude: 13.361389, latitude: 38.115556)
        #expect(Geohash.score(of: palermo) == 3_479_099_956_230_698)
        let found = Geohash.point(ofScore: 3_479_099_956_230_698)
        #expect(found.distance(to: palermo) < 1)
    }

    @Test func `a place is found again in the rectangles around it`() {
        for longitude in stride(from: -180.0, through: 180, by: 7.3) {
            for latitude in stride(from: -85.0, through: 85, by: 5.9) {
                let point = Geohash.Point(longitude: longitude, latitude: latitude)
                let score = Geohash.score(of: point)
                #expect(Geohash.point(ofScore: score).distance(to: point) < 1)
                for radiusM in [1.0, 5000, 900_000] {
                    let shape = GeoShape(center: point, extent: .circle(radiusM: radiusM))
                    #expect(shape.scoreRanges.contains { $0.contains(score) })
                    #expect(shape.scoreRanges.count <= 9)
                }
            }
        }
    }

    @Test func `a search finds each place once, at the poles and the date line too`() {
        let points = [-180, -179.99, -91, 0, 45, 179.5, 180].flatMap { longitude in
            [-85.05112878, -84, -0.001, 60, 85, 85.05112878].map {
                Geohash.Point(longitude: longitude, latitude: $0)
            }
        }
        let scores = points.map(Geohash.score)
        for center in points {
            for m in [0, 1, 2e3, 1e5, 6e5, 1.2e6, 5e6, 2e7, 5e7, Double.infinity] {
                let extents: [GeoShape.Extent] = [
                    .circle(radiusM: m), .box(widthM: m, heightM: 3e5),
                    .box(widthM: 3e5, heightM: m),
                ]
                for shape in extents.map({ GeoShape(center: center, extent: $0) }) {
                    let ranges = shape.scoreRanges
                    let wrong = scores.filter { score in
                        shape.distance(to: Geohash.point(ofScore: score)) != nil
                            && ranges.count { $0.contains(score) } != 1
                    }
                    #expect(wrong.isEmpty && ranges.count <= 9, "\(shape)")
                }
            }
        }
    }

    @Test func `a search of a town reads little more than the town`() {
        let shape = GeoShape(
            center: .init(longitude: 179.99, latitude: 50), extent: .circle(radiusM: 5000))
        let scores = shape.scoreRanges.map { $0.upperBound - $0.lowerBound }.reduce(0, +)
        // The town is a five-millionth of the map.
        #expect(scores < 0x1p52 / 500_000)
    }
}
