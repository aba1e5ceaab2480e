"""Logs, and the protocol of Durable Streams."""
