"""Operations on a whole cluster.

`admin/` carries out an operator's changes, and `healing/` plans those that need no operator.
`backup/` saves and restores data, `verify/` compares replicas, and `recovery/` revives a group that
has lost its quorum.
"""
