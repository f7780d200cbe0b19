"""A library with a global thread pool of its own design, which it replaces after a fork."""

import os
import queue
import threading
from concurrent.futures import Future


class Pool:
    def __init__(self):
        self.jobs, self._worker = queue.Queue(), None

    def submit(self, job):
        if self._worker is None:
            self._worker = threading.Thread(target=self._work, name="library worker", daemon=True)
            self._worker.start()
        future = Future()
        self.jobs.put((job, future))
        return future

    def stop(self):
        self.jobs.put(None)
        self._worker.join()
        self._worker = None

    def _work(self):
        for job, future in iter(self.jobs.get, None):
            try:
                future.set_result(job())
            except BaseException as error:
                future.set_exception(error)


def _replace_pool():
    global pool
    pool = Pool()


pool = Pool()
os.register_at_fork(after_in_child=_replace_pool)
