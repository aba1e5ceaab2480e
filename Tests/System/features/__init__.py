"""Features on top of FeatureKit: the example, and the mistakes that a feature can make."""
