"""Consistency levels: how fresh a read must be, and which replica may serve it.

`Consistency` describes the levels. The names from quorum-based stores are accepted as aliases for
the level with the same guarantee: `one` is stale, and `quorum` and `all` are linearizable. With
hinted handoff (`shardkv/node/hinted_handoff/`), `one` also returns the hinted writes on the
client's node. A write with `all` also waits for every voter
(`shardkv/group/server/replica_waits.py`).

`docs/data-model.md` explains which level to choose. `raft/core/reads.py` and
`raft/host/staleness.py` explain why the reads are correct.
"""

from enum import Enum
from typing import Final, NamedTuple

from shardkv.errors import InvalidArgument, format_seconds

STALE_SECONDS: Final = 10.0
"""The default `max_age` of a stale read."""
STALE_SECONDS_MAX: Final = 86_400.0


class Consistency(Enum):
    """The consistency level of a read. Methods also accept the string value, such as `"stale"`.

    Attributes:
        LINEARIZABLE: The read reflects every write acknowledged before the call, and is served by
            the leader of the key's group. This is the default. `"quorum"` and `"all"` are aliases.
        SPREAD: The same guarantee, but the replicas serve reads in round-robin order (follower
            reads). A follower first asks its leader how far it must have applied the log.
        STALE: The read reflects at least every write acknowledged `max_age` seconds before the call
            (bounded staleness). The replicas serve reads in round-robin order, without contacting
            the leader while they are fresh enough. `"one"` is an alias.
    """

    LINEARIZABLE = "linearizable"
    SPREAD = "spread"
    STALE = "stale"


REPLICAS: Final = {
    "one": Consistency.STALE,
    "quorum": Consistency.LINEARIZABLE,
    "all": Consistency.LINEARIZABLE,
}
ONE: Final = "one"
ALL: Final = "all"


class ReadConsistency(NamedTuple):
    """A consistency level and, for a stale read, its staleness bound."""

    consistency: Consistency = Consistency.LINEARIZABLE
    age_ms_max: int = 0
    """The staleness bound in milliseconds, or 0 if the read is not stale."""

    @property
    def is_stale(self) -> bool:
        return self.consistency is Consistency.STALE


LINEARIZABLE: Final = ReadConsistency()
_DEFAULT: Final = (Consistency.LINEARIZABLE, "linearizable")


def reading(consistency: Consistency | str, max_age: float | None = None) -> ReadConsistency:
    """Validate the `consistency` and `max_age` arguments of a read.

    Raises:
        InvalidArgument: The level is unknown, or `max_age` is out of range or was given for a read
            that is not stale.
    """
    if consistency in _DEFAULT and max_age is None:  # Fast path for the common case.
        return LINEARIZABLE
    try:
        chosen = REPLICAS.get(str(consistency)) or Consistency(consistency)
    except ValueError:
        names = ", ".join((*(level.value for level in Consistency), *REPLICAS))
        raise InvalidArgument(
            f"consistency must be one of {names}, not {consistency!r:.40}"
        ) from None
    if chosen is not Consistency.STALE:
        if max_age is not None:
            raise InvalidArgument(
                "max_age applies only to stale reads; omit it or pass consistency='stale'"
            )
        return ReadConsistency(chosen)
    seconds = STALE_SECONDS if max_age is None else max_age
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise InvalidArgument(f"max_age must be a number of seconds, not {max_age!r:.40}")
    if not 0 <= seconds <= STALE_SECONDS_MAX:  # This also rejects NaN.
        raise InvalidArgument(
            f"max_age must be 0 to {STALE_SECONDS_MAX:g} seconds, not {format_seconds(seconds)}"
        )
    return ReadConsistency(chosen, int(seconds * 1000))


def allows_hinted_write(consistency: object, *terms: object) -> bool:
    """Return whether a single node may accept the write as a hint. Other writes need a quorum.

    Args:
        consistency: The requested level, or None for the default.
        terms: The write's condition, idempotency key, TTL and session. Only a quorum can honor
            these, so all of them must be None.

    Raises:
        InvalidArgument: The consistency level is not valid for a write.
    """
    check_write_consistency(consistency)
    return consistency == ONE and all(term is None for term in terms)


def check_write_consistency(consistency: object) -> None:
    """Raise `InvalidArgument` unless the level is valid for a write. None is the default."""
    if consistency not in (None, *REPLICAS, "linearizable", Consistency.LINEARIZABLE):
        names = ", ".join(("linearizable", *REPLICAS))
        raise InvalidArgument(
            f"consistency for a write must be one of {names}, not {consistency!r:.40}"
        )
