"""Inboxes: batches, pages, retention and erasure."""
