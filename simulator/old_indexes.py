"""Builds indexes as a client of 0.9.0 did: without definitions, and without reading the records."""

from shardkv.client.internals import internals_of
from shardkv.protocol.indexes import IndexState
from shardkv.records.indexes.builds import PrefixIndexes
from shardkv.store.async_store import AsyncStore


class _OldIndexes(PrefixIndexes):
    async def create_old(self, fields: tuple[str, ...], is_unique: bool) -> None:
        while True:
            copies = await self._read_copies()
            found = copies.find(fields, is_unique)
            if not found:
                await self._replace(
                    copies, [*copies.indexes, self._new_index(fields, is_unique, ())]
                )
            elif any(index.definitions for index in found):
                return
            elif (index := found[0]) in copies.incomplete:
                await self._replace(copies, copies.indexes)
            elif index.state is IndexState.READY:
                return
            elif index.state is IndexState.BUILDING:
                await self._run_steps(index.id)
                state = IndexState.ENFORCED if is_unique else IndexState.READY
                await self._advance(copies, index, state)
            else:
                await self._verify(copies, index)


async def create_old_index(
    clerk: AsyncStore,
    prefix: bytes,
    *fields: str,
    unique: bool = False,
    timeout: float | None = None,
) -> None:
    """Create an index of catalog format 1, unless these fields have one with definitions."""
    await _OldIndexes(internals_of(clerk), prefix, timeout).create_old(fields, unique)
