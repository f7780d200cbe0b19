"""A skeleton for your own Raft implementation. See docs/labs.md for the next steps.

    python -m labs run 3A --impl my_raft.py:MyRaft

The skeleton provides the timer loop, the RPC plumbing and the apply loop. Comments marked `3A`,
`3B`, `3C` or `3D` show what you need to add. Figure 2 of the Raft paper specifies the rules.
"""

import asyncio
import json
from collections.abc import Coroutine
from random import Random
from typing import Any

from labs.raft import ApplyMsg

TICK_SECONDS = 0.02


class MyRaft:
    """A Raft server. Servers are identified by their index in `peers`; this one is `me`."""

    def __init__(self, peers: Any, me: int, persister: Any, apply_queue: Any, rng: Random) -> None:
        self.peers, self.me, self.persister, self.queue, self.rng = (
            peers, me, persister, apply_queue, rng
        )  # fmt: skip
        self.others = [peer for peer in range(len(peers)) if peer != me]
        self.loop = asyncio.get_running_loop()
        self.term, self.leads = 0, False
        self.commit = self.applied = 0
        self.log: list[tuple[int, Any]] = [(0, None)]  # (term, command); index 0 is never used
        # 3C: if persister.state is not empty, restore the persistent state from it.
        self.tasks: set[asyncio.Task[None]] = set()
        self.begin(self.watch_the_clock())
        self.begin(self.apply())

    # Methods that the tests call. They must not block.

    def start(self, command: Any) -> tuple[int, int, bool]:
        """Propose a command. Return its log index, the term, and whether this is the leader."""
        # 3B: on the leader, append the command to the log and replicate it.
        return -1, self.term, False

    def get_state(self) -> tuple[int, bool]:
        return self.term, self.leads

    def snapshot(self, index: int, snapshot: bytes) -> None:
        """Compact the log. `snapshot` holds the service's state up to and including `index`."""
        # 3D: discard the log through `index`, and persist the state with the snapshot.

    def kill(self) -> None:
        for task in self.tasks:
            task.cancel()

    # RPC handlers. Requests and replies are bytes.

    @property
    def handlers(self) -> dict[str, Any]:
        return {"vote": self.on_vote, "append": self.on_append}

    def on_vote(self, body: bytes) -> bytes:
        """Handle a RequestVote RPC (figure 2)."""
        question = json.loads(body)
        granted = False  # 3A
        return json.dumps({"term": self.term, "granted": granted, "to": question["me"]}).encode()

    def on_append(self, body: bytes) -> bytes:
        """Handle an AppendEntries RPC (figure 2)."""
        success = False  # 3A: reset the election timer. 3B: append the entries.
        return json.dumps({"term": self.term, "success": success}).encode()

    # Background tasks

    async def watch_the_clock(self) -> None:
        """Run the timer. Use only the loop's clock and `rng`, so that a seed reproduces a run."""
        while True:
            await asyncio.sleep(TICK_SECONDS)
            self.tick(self.loop.time())

    def tick(self, now: float) -> None:
        # 3A: the leader sends at most 10 heartbeats per second. Any other server starts an
        # election when its election timeout expires. Pick a new random timeout each time.
        #     for peer in self.others:
        #         self.begin(self.ask_for_vote(peer))
        pass

    async def ask_for_vote(self, peer: int) -> None:
        """Request one peer's vote. Use a task per peer, because a reply can take seconds."""
        asked_in = self.term
        answer = await self.call(peer, "vote", {"term": asked_in, "me": self.me})
        if answer is None:
            return  # The peer may or may not have received the request.
        # 3A: count the vote, but first check that the term has not changed since the request.

    async def call(self, peer: int, method: str, question: dict[str, Any]) -> Any:
        answer = await self.peers[peer].call(method, json.dumps(question).encode())
        return None if answer is None else json.loads(answer)

    async def apply(self) -> None:
        """Deliver each committed entry to the service once, in log order."""
        while True:
            while self.applied < self.commit:
                self.applied += 1
                command = self.log[self.applied][1]
                await self.queue.put(
                    ApplyMsg(command_valid=True, command=command, command_index=self.applied)
                )
            await asyncio.sleep(TICK_SECONDS)

    def begin(self, work: Coroutine[Any, Any, None]) -> None:
        """Start a task and keep a reference, so that it is not garbage collected while it waits."""
        task = self.loop.create_task(work)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)
