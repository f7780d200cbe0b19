"""A MinIO server on loopback. Neither it nor its clients contact anything else."""

import os
import secrets
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.support.ports import free_port
from tests.support.processes import listens, wait_for
from tests.support.redis_gateways import program

BUCKET = "backups"


class ObjectStore:
    """A server that can be killed and started again, with one bucket."""

    def __init__(self, directory: Path, binary: str) -> None:
        self._directory, self._binary = directory, binary
        self._address = f"127.0.0.1:{free_port()}"
        self._process = ExitStack()
        self.environment = {
            "AWS_ENDPOINT_URL": f"http://{self._address}",
            "AWS_ACCESS_KEY_ID": "backups",
            "AWS_SECRET_ACCESS_KEY": secrets.token_hex(16),
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
            "AWS_MAX_ATTEMPTS": "1",
            "FSSPEC_S3_ENDPOINT_URL": f"http://{self._address}",
            "NO_PROXY": "127.0.0.1",
        }
        """What a client needs, including the switch that turns off the metadata lookup."""

    def start(self) -> None:
        (self._directory / "data" / BUCKET).mkdir(parents=True, exist_ok=True)
        self._process.enter_context(
            program(
                *(self._binary, "server", "--quiet", "--address", self._address),
                *("--certs-dir", str(self._directory / "certs"), str(self._directory / "data")),
                log=self._directory / "log",
                HOME=str(self._directory),
                MINIO_ROOT_USER=self.environment["AWS_ACCESS_KEY_ID"],
                MINIO_ROOT_PASSWORD=self.environment["AWS_SECRET_ACCESS_KEY"],
                MINIO_UPDATE="off",
                MINIO_BROWSER="off",
                MINIO_CALLHOME_ENABLE="off",
            )
        )
        wait_for(lambda: listens(self._address) and self._is_ready(), "MinIO", 60)

    def _is_ready(self) -> bool:
        try:
            return self.files().exists(BUCKET)
        except OSError:
            return False

    def kill(self) -> None:
        self._process.close()

    def files(self):
        """Return a file system of the server. The caller must have set `environment`."""
        import s3fs

        assert os.environ.items() >= self.environment.items()
        return s3fs.S3FileSystem(skip_instance_cache=True, use_listings_cache=False)


@contextmanager
def object_store(directory: Path) -> Iterator[ObjectStore]:
    """Run a server, and point this process's environment at it. Skip the test without MinIO."""
    pytest.importorskip("s3fs")
    binary = shutil.which("minio") or shutil.which("minio", path=f"{sys.prefix}/minio/bin")
    if binary is None:
        pytest.skip("needs `minio`, for example from conda-forge's minio-server")
    store = ObjectStore(directory, binary)
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith(("AWS_", "FSSPEC_"))]:
            patch.delenv(name)
        for name, value in store.environment.items():
            patch.setenv(name, value)
        try:
            store.start()
            yield store
        finally:
            store.kill()
