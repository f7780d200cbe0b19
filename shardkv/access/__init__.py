"""Authentication and authorization: users, credentials and permissions.

`table.py` defines the user table that the controller stores, `tokens.py` the credentials,
`passwords.py` the password checks, and `permissions.py` the permission checks on keys. This package
performs no I/O, and its callers supply any randomness.
"""
