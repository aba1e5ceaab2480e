import Program
import ShippedFeatures

Program.main(features: shippedFeatures + [Mistakes.self])
