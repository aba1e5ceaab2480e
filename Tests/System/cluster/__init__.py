"""Clusters under kills, partitions and damage."""
