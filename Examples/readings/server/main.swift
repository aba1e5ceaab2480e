import Program
import Readings
import ShippedFeatures

Program.main(features: shippedFeatures + [Readings.self])
