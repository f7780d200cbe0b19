"""The rows of the matrix. A job may leave data behind that later ones work among."""

from typing import Final

from bench.matrix.jobs import deletes, files, interfaces, keys, programs, records, redis

KEY_JOBS: Final = (
    *keys.JOBS,
    *interfaces.JOBS,
    *programs.JOBS,
    *deletes.JOBS,
    *files.JOBS,
)
RECORD_JOBS: Final = tuple(records.JOBS)
STORE_JOBS: Final = (*KEY_JOBS, *RECORD_JOBS)
REDIS_JOBS: Final = tuple(redis.JOBS)
