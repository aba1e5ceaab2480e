"""Subscribers, presence, hooks, Pusher's protocol and the outbox."""
