"""A replica of a group answers clients and other groups.

`service.py` hands each call of a node to its group, and `group.py` answers for one group. Beside it
lie what it refuses before anything is logged (`Door`), reads from any replica (`reads.py`), the
copies that it gives to other groups (`transfer_source.py`), and what its leader does by itself:
`key_expiry.py` ends keys, `session_expiry.py` idle sessions, `abandoned_transactions.py` the
transactions of dead clients; `change_feed.py` tells watches.
"""
