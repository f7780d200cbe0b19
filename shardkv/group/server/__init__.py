"""The group server: how a replica serves clients and other groups.

`service.py` routes each RPC to its group, and `group.py` handles the requests of one group.
`admission/` has the checks and limits that apply before a command is proposed, and
`reservations.py` keeps transactions on a range from starving. `reads.py` and `listing.py` serve
reads from any replica, `transfer_source.py` serves shard transfers to other groups, and
`change_feed.py` delivers change events to watches.

The leader also runs background tasks: `key_expiry.py` deletes expired keys, `session_expiry.py`
expires idle sessions, and `abandoned_transactions.py` resolves the transactions of crashed clients.
"""
