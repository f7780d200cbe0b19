"""What the leader of a group has to do next about configurations and shards (pure).

`due_steps` looks at what the state machine knows and lists the steps that are due. The replica that
leads the group carries them out (`driver.py`), as many at a time as it likes and in any order,
and asks again. `due_steps` has no memory of its own: a new leader finds in the applied state where
the last one stopped. A step that two leaders both propose takes effect once, because the state
machine takes a step only where it fits (`statemachine/ownership.py`).

=====================  ===========================================================================
a shard here is        the step
=====================  ===========================================================================
ARRIVING               `Pull`: ask any replica of the source for the next chunk, and propose it.
                       Once the rows are copied and change rows follow, the source's leader is also
                       asked to freeze the shard if little is left. It answers that the shard is
                       frozen, and where its change rows end: with the last one propose `Install`
MOVING                 none, until it has too many change rows: then propose `Restart`. After
                       `RESTARTS_MAX` of those propose `Freeze`, if the next owner is copying
LEAVING                `ConfirmTakeover` the owners since configuration n whether one of them has
taken the
                       shard over, under n or later; after a yes propose `Drop`
MOVING or LEAVING, in  `Renew` before anything else: this group may have forgotten what it did with
a recovered group      the shard, and others may know it (`steps.renew`)
none is unsettled      `Advance`: find the next configuration, propose `Configure`
=====================  ===========================================================================

One step is not in the list of `due_steps`, since the applied state does not call for it: `GiveUp`,
which the leader begins when it hears that a group it waits for was given up for lost
(`abandoned.py`).

No step waits for another (invariant L12): a group answers pulls and questions from its applied
state, however far its own copies are. So two groups that swap shards each give while they take.

And the whole gets on. Of all groups take one whose configuration n is the lowest. The sources of
its arriving shards have come to n, and give them out. The targets of its leaving shards can come to
n, or have passed it. So it waits for no group that is further behind. A copy ends however fast its
shard is written: its change rows are bounded, so is the number of times that it begins again while
somebody copies it, and after those the shard is frozen.

A source that has not heard of n yet answers OUT_OF_STEP. To ask again is right then, because a
source that is asked about a number it does not know looks for news.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple, TypeAlias

from raft.types import GroupId
from shardctrler.types import ConfigNumber, ShardConfig, ShardId
from shardkv.limits import CHANGE_ROWS_MAX, RESTARTS_MAX
from shardkv.protocol.commands import Chunk, Freeze, Install, Renew, Restart, changes_cursor
from shardkv.statemachine.epochs import is_renewed
from shardkv.statemachine.phases import Phase
from shardkv.statemachine.rows import ShardRecord
from shardkv.types import NO_COPY, CopyId


class Pull(NamedTuple):
    """Ask group `source` for the chunk of `shard` at `cursor`, and propose that chunk."""

    shard: ShardId
    number: ConfigNumber
    source: GroupId
    copy_id: CopyId  # NO_COPY before the first chunk: any copy will do
    cursor: bytes


class ConfirmTakeover(NamedTuple):
    """Ask the owners of `shard` since configuration `number` whether one of them has taken it over.

    `owners_since` lists them, `owner` first. The later ones are asked too, because `owner` may have
    had the shard, handed it on and been switched off since. A yes makes `Drop(shard, number)` due.
    """

    shard: ShardId
    number: ConfigNumber
    owner: GroupId


class Advance(NamedTuple):
    """Take configuration `number`, the next one, as soon as it exists."""

    number: ConfigNumber


class GiveUp(NamedTuple):
    """Wait no more for groups that a later configuration gives up for lost (`abandoned.py`)."""

    number: ConfigNumber  # of the group's own configuration


MigrationStep: TypeAlias = Pull | Freeze | Restart | Renew | ConfirmTakeover | Advance | GiveUp


def due_steps(
    number: ConfigNumber,
    unsettled: Sequence[tuple[ShardId, ShardRecord]],
    changes: Callable[[ShardId], int],
    changes_max: int = CHANGE_ROWS_MAX,
    recovered: ConfigNumber | None = None,
) -> tuple[MigrationStep, ...]:
    """The steps that are due, by shard; none depends on another.

    Args:
        number: Of the group's configuration (`StoreMachine.number`).
        unsettled: The shards that are on their way here or away (`StoreMachine.unsettled`).
        changes: How many change rows a shard has (`StoreMachine.changes`).
        changes_max: A copy with more change rows begins again.
        recovered: For a recovered group that has not yet come to the configuration that names it:
            the number of that configuration, or of a later one that names it alike. None for any
            other group.
    """
    if not unsettled:
        return (Advance(ConfigNumber(number + 1)),)
    steps = [_step(shard, record, changes, changes_max, recovered) for shard, record in unsettled]
    return tuple([step for step in steps if step is not None])


def _step(
    shard: ShardId,
    record: ShardRecord,
    changes: Callable[[ShardId], int],
    changes_max: int,
    recovered: ConfigNumber | None,
) -> MigrationStep | None:
    if (
        recovered is not None
        and record.phase is not Phase.ARRIVING
        and not is_renewed(record.copy_id)
    ):
        return Renew(shard, record.number, recovered, arriving=False)
    match record.phase:
        case Phase.ARRIVING:
            return Pull(shard, record.number, record.peer, record.copy_id, record.cursor)
        case Phase.LEAVING:
            return ConfirmTakeover(shard, record.number, record.peer)
        case Phase.MOVING:
            if changes(shard) <= changes_max:
                return None
            step = Restart if record.restarts < RESTARTS_MAX else Freeze
            return step(shard, record.number, record.copy_id)
    raise AssertionError((shard, record))


def answers(pull: Pull, chunk: Chunk) -> bool:
    """Whether `chunk` is what `pull` asked for, or the beginning of a newer copy. Otherwise it came
    late or belongs to another pull, and is dropped.

    This only saves log space: the machine checks the chunk again when it is applied.
    """
    if (chunk.shard, chunk.number) != (pull.shard, pull.number):
        return False
    if pull.copy_id in (NO_COPY, chunk.copy_id):
        return chunk.cursor == pull.cursor
    return chunk.copy_id > pull.copy_id and not chunk.cursor


def install(pull: Pull, chunk: Chunk | None, end: int | None) -> Install | None:
    """The install that is due once `chunk` is staged; None if something is still missing.

    Args:
        chunk: What the source gave for `pull`, if anything.
        end: Where the source has said that the frozen copy ends; None: it is not frozen.
    """
    staged = (pull.copy_id, pull.cursor)
    copy_id, cursor = staged if chunk is None else (chunk.copy_id, chunk.next_cursor)
    if end is None or cursor != changes_cursor(end):
        return None
    return Install(pull.shard, pull.number, copy_id, end)


def owners_since(
    shard: ShardId, number: ConfigNumber, configs: Iterable[ShardConfig]
) -> tuple[GroupId, ...]:
    """The groups that own `shard` in configuration `number` or a later one, in that order.

    Args:
        configs: The history as far as it is known, ascending; those before `number` are skipped.

    Returns:
        Each group once; never 0, which owns nothing.
    """
    owners = dict.fromkeys(config.shards[shard] for config in configs if config.number >= number)
    owners.pop(GroupId(0), None)
    return tuple(owners)
