"""One entry of the route table in `routes.py`."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import KW_ONLY, dataclass, field
from functools import cached_property
from typing import Final

from labrpc.admission.control import Workload
from labrpc.calls import BULK, CONTROL, NORMAL
from shardkv.access.rules import AccessRule
from shardkv.http.options import WriteOptions
from shardkv.http.replies import Reply, StreamingReply
from shardkv.http.schemas import Spec

_BULK_KINDS: Final = frozenset({"delete_range", "file", "usage"})


@dataclass(frozen=True, eq=False)
class Route:
    """One method of one path. A GET route also handles HEAD."""

    method: str
    path: str
    """A path that ends in a placeholder, such as `/kv/{key}`, matches every path with that
    prefix.
    """
    kind: str
    """The route's label in metrics."""
    handler: Callable[..., Awaitable[Reply | StreamingReply]]
    rule: AccessRule
    summary: str = ""
    """Without one, the route is omitted from the OpenAPI document."""
    _: KW_ONLY
    tag: str = "keys"
    parameters: Sequence[Spec] = ()
    body: Spec | None = None
    responses: Spec = field(default_factory=dict)
    problems: Sequence[int] = ()
    """The statuses of the route's errors, besides those that any route can return."""
    hint: str = ""
    """For a write, the hint that is shown when a request has an unsupported safety option."""

    @cached_property
    def spec(self) -> Spec:
        """The part of the OpenAPI operation that describes a request."""
        parts = {"parameters": self.parameters, "requestBody": self.body}
        return {name: part for name, part in parts.items() if part}

    @cached_property
    def query_names(self) -> Sequence[str]:
        return [each["name"] for each in self.parameters if each["in"] == "query"]

    @cached_property
    def lists(self) -> Sequence[str]:
        """The parameters that may be repeated."""
        return [each["name"] for each in self.parameters if each["schema"].get("type") == "array"]

    @cached_property
    def priority(self) -> int:
        """The priority for admission. Only routes that access keys wait, and renewals do not."""
        if self.rule is not AccessRule.KEYS or self.kind == "renew":
            return CONTROL
        return BULK if self.kind in _BULK_KINDS else NORMAL

    @cached_property
    def is_read(self) -> bool:
        """Whether the route changes nothing, so that its handler can be canceled at any point."""
        return self.options is None or self.kind == "snapshot"

    @cached_property
    def has_many_keys(self) -> bool:
        """Whether the body is a list of writes, whose cost exceeds that of its bytes."""
        return self.workload is Workload.WRITES and self.kind in ("batch", "delete_many", "txn")

    @cached_property
    def workload(self) -> Workload:
        """The admission queue of the route."""
        if self.path.endswith("/count") or self.kind in ("delete_range", "usage"):
            return Workload.REPORTS
        if self.kind in ("list", "snapshot") or self.path.startswith("/copies"):
            return Workload.SCANS
        return Workload.READS if self.is_read else Workload.WRITES

    @cached_property
    def options(self) -> WriteOptions | None:
        """The options that a write route accepts, or None for a read-only route."""
        is_read = self.method == "GET" and self.kind != "put"  # `GET /set` is a write.
        return None if is_read else WriteOptions(self.spec, self.hint)
