"""`shardkv probe`: HTTP liveness and readiness checks for containers."""

import sys
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import Final

import click

from shardkv.cli.examples import cli_command
from shardkv.cli.failures import Exit, Failure
from shardkv.cli.request import Seconds
from shardkv.settings import sources, values
from shardkv.settings.sources import variable
from shardkv.settings.table import ConfigError
from shardkv.settings.values import host_of

PATHS: Final = {"live": "/livez", "ready": "/readyz"}
PROBE_SECONDS: Final = 3.0
BODY_BYTES_MAX: Final = 64 * 1024
HTTP_PORT_OFFSET: Final = 2
WILDCARD_HOSTS: Final = ("0.0.0.0", "::")  # noqa: S104 - recognised, not listened at


@cli_command(
    "shardkv probe ready --http 127.0.0.1:7402",
    'HEALTHCHECK CMD ["shardkv", "probe", "ready"]       # in a Dockerfile',
)
@click.argument("what", type=click.Choice(tuple(PATHS), case_sensitive=False))
@click.option("--http", metavar="HOST:PORT", help="HTTP address of the node. [default: see above]")
@click.option("--timeout", type=Seconds(), default=PROBE_SECONDS, show_default=True)
def probe(what: str, http: str | None, timeout: float) -> None:
    """Check whether a node is live or ready.

    Exits with status 0 if it is. Otherwise prints the reasons and exits with status 1.

    Without --http, probes the local node described by the environment: SHARDKV_HTTP, or the port of
    SHARDKV_CLIENT + 2.
    """
    environment = sources.environment()
    address = _address(http)
    tls = not values.is_off(environment.get(variable("tls_cert"), values.OFF))
    try:
        status, body = _http_get(address, PATHS[what], timeout, tls=tls)
    except (OSError, HTTPException) as error:
        why = getattr(error, "strerror", None) or str(error)
        raise Failure(Exit.REFUSED, f"{address} is not responding: {why}", "NotReady") from error
    text = body.decode("utf-8", "replace").strip()
    if status != 200:
        raise Failure(Exit.REFUSED, f"{address} is not {what}: {status} {text}", "NotReady")
    sys.stdout.write(text + "\n")


def _address(given: str | None) -> str:
    environment = sources.environment()
    text = given if given is not None else environment.get(variable("http"))
    client = environment.get(variable("client"))
    listen = environment.get(variable("listen_host"), values.OFF).strip("[]")
    if text is not None and values.is_off(text):
        raise ConfigError(f"{variable('http')} is off, but probes require HTTP")
    label = f"--http or {variable('http')}:"
    if text is None and client is not None:
        host, port = values.split_address(client, label)
        text = f"{host}:{port + HTTP_PORT_OFFSET}"
    host, port = values.split_address(text if text is not None else "127.0.0.1:7402", label)
    if given is None and not values.is_off(listen):
        local = "127.0.0.1" if listen in WILDCARD_HOSTS else listen
        host = f"[{local}]" if ":" in local else local
    return f"{host}:{port}"


def _http_get(address: str, path: str, timeout: float, *, tls: bool) -> tuple[int, bytes]:
    host, port = host_of(address), int(address.rpartition(":")[2])
    connection: HTTPConnection
    if tls:
        import ssl

        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE  # The node is local, and no secret is sent.
        connection = HTTPSConnection(host, port, timeout=timeout, context=context)
    else:
        connection = HTTPConnection(host, port, timeout=timeout)
    try:
        connection.request("GET", path)
        answer = connection.getresponse()
        return answer.status, answer.read(BODY_BYTES_MAX)
    finally:
        connection.close()
