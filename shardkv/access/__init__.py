"""Who may do what: the table of users, the secrets that they show, and what their rights cover.

`table.py` has the users as the controller keeps them, and `tokens.py` what proves that somebody is
one. `permissions.py` judges keys. All of it is pure: chance is handed in, and nothing here speaks
to anybody.
"""
