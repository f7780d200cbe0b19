"""A job queue that commits each job's result exactly once, even if workers crash.

    shardkv put jobs/todo/1 'write me in capitals'
    python docs/examples/job_queue.py 127.0.0.1:7400        # a worker; start as many as you like
    shardkv list jobs/done/ --values

Each job is a key. A worker holds a lock with the job's name while it processes the job. If the
worker crashes, the lock expires and another worker takes over. One atomic batch writes the result
and deletes the job. The batch is fenced by the lock, so a worker that stalled and lost the lock
cannot change anything. It also requires the version of the job that the worker read, so a job that
a producer has written again meanwhile stays in the queue, and is processed with its new value.

A worker outlasts an outage of the cluster. It need not know whether a batch without a response was
applied: if it was, the job is gone, and if not, the next scan finds the job again.
"""

import logging
import sys
import time
from collections.abc import Callable

import shardkv
from shardkv import Delete, Put

TODO, DONE = "jobs/todo/", "jobs/done/"
RETRY_SECONDS = 1

log = logging.getLogger("job_queue")


def work(kv: shardkv.Store, do: Callable[[bytes], bytes]) -> None:
    """Process jobs one at a time, forever."""
    while True:
        try:
            with kv.watch(TODO) as changes:
                while True:
                    for job in kv.list(TODO):
                        take(kv, job.key.decode(), do)
                    changes.next(timeout=5)  # Wait for a job, or rescan in case a worker crashed.
        except shardkv.ShardKVError as error:
            if not (error.retriable or isinstance(error, shardkv.OutcomeUnknown)):
                raise
            log.warning("retrying in %s s: %s", RETRY_SECONDS, error)
            time.sleep(RETRY_SECONDS)


def take(kv: shardkv.Store, job: str, do: Callable[[bytes], bytes]) -> None:
    """Process a job, unless another worker has locked or completed it, or it changes meanwhile."""
    try:
        with kv.lock(job, wait=0, ttl=5):
            asked, version = kv.get_row(job)
            if asked is not None:
                done = DONE + job.removeprefix(TODO)
                kv.batch([Delete(job, if_version=version), Put(done, do(asked))])
    except shardkv.LockTimeout, shardkv.LockLost, shardkv.VersionMismatch:
        pass


if __name__ == "__main__":
    with shardkv.connect(sys.argv[1]) as store:
        work(store, bytes.upper)
