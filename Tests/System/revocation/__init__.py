"""A request that waits while its credential is revoked has no effect, and shows nothing that is written later.

`table` has a row for each route and protocol. `users` has the kinds of credential, and `waits` the ways to make a
request wait. `trial` combines them. A new route needs only a new row.
"""
