"""Hostile and greedy clients against one node."""
