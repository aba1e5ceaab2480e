"""Clusters with more nodes than replicas."""
