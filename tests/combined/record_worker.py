"""A client process of the current release that also works with indexed records."""

import sys
from typing import Any

from tests.combined.records import Records
from tests.combined.worker import Worker


class RecordWorker(Worker):
    _records: Records

    def load_records(self, size: int) -> None:
        self._records = Records(size)
        self._records.load(self._kv)

    def index_and_verify_records(self) -> dict[str, Any]:
        self._records.create_indexes(self._kv)
        with self._records.working(self._kv):
            self._records.expire_trials(self._kv)
            self._records.wait_for_rounds(20)
        return self._records.verify(self._kv) | self._records.summary()


if __name__ == "__main__":
    RecordWorker(sys.argv[1]).serve()
