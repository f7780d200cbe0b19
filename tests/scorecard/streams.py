"""Scorecard rows for the rule that a stream that was cut short never looks complete."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

CUTS = "simulation/test_cut_streams.py::test_"
CLOSING = "shardkv/client/test_closing.py::test_"
WATCHES = "shardkv.client.watches"


def _cut(case: str) -> str:
    return f"{CUTS}stream_that_is_cut_at_any_step_fails_or_is_complete[{case}]"


_ROWS = (
    (
        "Z01", "a closed watch reports its initial listing as complete",
        _cut("http GET /watch-shutdown"),
        Edit(WATCHES, "        feed = await self._open_feed()\n"
             "        await feed.wait(until_listed=True)\n",
             "        feed = self._feed\n"
             "        with suppress(Closed):\n"
             "            await feed.wait(until_listed=True)\n"),
    ),
    (
        "Z02", "a listing that is repeated after a failover is complete before its values are read",
        _cut("grpc Watch-listing_outage"),
        Edit(WATCHES, "        await self._read_changes(state, differ)\n",
             "        self._reported_shards.update(shards)\n"
             "        await self._read_changes(state, differ)\n"),
    ),
    (
        "Z03", "a gRPC watch ends with the status OK at shutdown",
        _cut("grpc Watch-shutdown"),
        Edit("shardkv.grpc_api.service", "`Closed`.\n            self.fail(error)",
             "`Closed`.\n            pass"),
    ),
    (
        "Z04", "the cluster event stream ends without a problem event at shutdown",
        _cut("http GET /events-shutdown"),
        Edit("shardkv.http.cluster_events",
             'raise Unavailable("this node is shutting down; reconnect")', "pass"),
    ),
    (
        "Z05", "an HTTP download ends cleanly when its token is revoked",
        _cut("http GET /files/{key}-revocation"),
        Edit("shardkv.http.app", "raise ClientGone from error", "return"),
    ),
    (
        "Z06", "an export takes an expired token for a missing permission on the siblings",
        _cut("cli export-expiry"),
        Edit("shardkv.client.export_listing", " or isinstance(refusal, Unauthenticated)", ""),
    ),
    (
        "Z07", "a listing succeeds with some of the siblings after its user lost permission",
        CUTS + "listing_fails_if_the_user_loses_permission_among_the_siblings",
        Edit("shardkv.cli.listing", "has_begun = True", "pass"),
    ),
    (
        "Z08", "an export from Python omits the siblings when its token expires",
        _cut("aio export_file-expiry"),
        Edit("shardkv.client.export_listing", "if is_cut_short or ", "if "),
    ),
    (
        "Z09", "a failed read of a file moves the position",
        _cut("aio files.open, with a retry-revocation"),
        Edit("shardkv.recipes.file_reader", "self._position = begin  #", "pass  #"),
    ),
    (
        "Z10", "a failed read of a blocking file drops the buffered bytes",
        _cut("sync files.open, with a retry-revocation"),
        Edit("shardkv.recipes.blocking_files", "self.seek(begin)", "pass"),
    ),
    (
        "Z11", "fsspec reports that a file does not exist if the lookup fails",
        _cut("fsspec isfile-revocation"),
        Edit("shardkv.filesystem", "except FileNotFoundError, InvalidArgument:",
             "except Exception:"),
    ),
    (
        "Z12", "closing an asyncio store leaves its directory locked",
        CLOSING + "closing_an_awaited_store_releases_its_directory[close]",
        Edit("shardkv.store.keys", "await self._internals.close_callback()", "pass"),
    ),
)  # fmt: skip


def rows() -> Iterator[Row]:
    for id_, what, test, edit in _ROWS:
        yield Row(id_, what, edit, ("test",), tests(f"tests/{test}"))
