"""Limits what a link sends to an overloaded leader. Time is passed in.

Even a rejection costs the node the work of receiving the request, so the excess of a spike should
stay in the clients. Three rules keep it there, and none applies to a healthy group:

- **The window.** An overloaded node reports each frame's queueing delay. The link limits its work
  in flight so that this delay stays near `REPORTED_DELAY_SECONDS`, as FAST TCP does.
- **The pause.** After a rejection, the link waits for as long as the node asked.
- **The retry budget.** Each frame that times out or is rejected spends a token, and each success
  earns half of one. Without tokens, the link sends one frame at a time. Operations do not fail for
  lack of tokens, because the last remaining frame is what detects the recovery.
"""

from math import inf
from typing import Final

from shardkv.common.limits import REPORTED_DELAY_SECONDS

WINDOW_MIN: Final = 1
WINDOW_MAX: Final = 8192
"""Bounds of the window, in the cost units of admission control. A larger window is lifted."""
EFFICIENT_COST: Final = 8
"""Smaller frames waste the node's time, so only rejections shrink the window below this."""
GROWTH: Final = 0.4
"""The most by which a reply raises the window above the load that the link has really used."""
SMALL_WINDOW_STEP: Final = 0.1
"""Each reply moves a window that rejections have shrunk this far back toward `EFFICIENT_COST`."""
RETRY_TOKENS: Final = 8.0
TOKENS_PER_SUCCESS: Final = 0.5


class Throttle:
    """The sending limits of one link.

    Attributes:
        window: A frame may be sent if one more operation fits within this cost.
        is_active: Whether there is a window.
        in_flight: The cost of the frames in flight. The link maintains it.
    """

    def __init__(self) -> None:
        self.window = inf
        self.is_active = False
        self.in_flight = 0
        self.paused_until = -inf
        self._tokens = RETRY_TOKENS

    def spare_frames(self, count: int) -> int:
        """Return how many of `count` more frames may be sent together, but at least one."""
        if self.is_active:
            count = min(count, int((self.window - self.in_flight) / self.frame_cost_max))
        return count if count > 1 and self._tokens > 0 else 1

    @property
    def is_at_rest(self) -> bool:
        """Whether a success without any delay would change nothing."""
        return not self.is_active and self._tokens >= RETRY_TOKENS

    @property
    def has_capacity(self) -> bool:
        """Whether another frame may join those in flight."""
        return self.in_flight + 1 <= self.window and (self._tokens > 0 or not self.in_flight)

    @property
    def frame_cost_max(self) -> float:
        """The cost at which a frame is closed. Two frames keep the pipeline full.

        Each further one costs the leader a round of replication. The delay of those rounds would
        shrink the window and its frames, until they could not even carry a moderate load.
        """
        return max(self.window / 2, min(self.window, EFFICIENT_COST))

    def on_success(self, load: int, latency: float, delay: float, steps: int = 1) -> None:
        """Record a frame that the node admitted.

        Args:
            load: The cost in flight when the frame was sent, including its own.
            delay: The part of `latency` that the node reported as queueing delay.
            steps: The number of round trips that must share the acceptable delay.
        """
        target = REPORTED_DELAY_SECONDS / steps
        if self._tokens < RETRY_TOKENS:
            self._tokens += TOKENS_PER_SUCCESS
        if not self.is_active and delay <= target:
            return
        self.paused_until = -inf
        # An operation with more steps has less delay to spend on each, and the work of its later
        # steps shows in the delay only later. Each divides the safe growth by `steps`.
        growth = 1 + GROWTH / steps**2
        if not delay:  # The node has no queue any more, so the window soon exceeds `WINDOW_MAX`.
            self._set_window(self.window * (2 if steps == 1 else growth))
            return
        # By Little's law, the link's throughput was `load / latency`. At that throughput, `wanted`
        # is the load whose latency would contain `target` instead of `delay`.
        latency = max(latency, delay)
        wanted = load * (latency - delay + target) / latency
        if delay > target:
            floor = min(self.window + SMALL_WINDOW_STEP, EFFICIENT_COST / steps)
            self._set_window(max(min(self.window, wanted), floor))
        else:
            # A short delay at a low load does not show that the node could take much more.
            grown = min(load + 1, self.window) * growth
            self._set_window(max(self.window, min(wanted, grown)))

    def on_rejection(self, load: int, retry_at: float) -> None:
        """Record a frame that the node rejected because of its load."""
        self.spend_retry_token()
        self._set_window(min(self.window, load / 2))
        self.paused_until = max(self.paused_until, retry_at)

    def spend_retry_token(self) -> None:
        self._tokens = max(0.0, self._tokens - 1)

    def _set_window(self, window: float) -> None:
        self.is_active = window <= WINDOW_MAX
        self.window = max(window, WINDOW_MIN) if self.is_active else inf
