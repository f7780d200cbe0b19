"""`shardkv redis`: run the Redis protocol gateway."""

import textwrap
from typing import Final

import click
from click.core import ParameterSource

from shardkv.cli.examples import cli_command
from shardkv.cli.options import port_conflict_hint
from shardkv.cli.request import Request, cluster_options_with_timeout
from shardkv.settings import sources, values
from shardkv.settings.table import ConfigError
from shardkv.util.text import quoted

LISTEN: Final = "127.0.0.1:6379"
TIMEOUT_SECONDS: Final = 4.0
"""Below the 5 s after which redis-py stops waiting for a reply and sends the command again."""


def _print_commands(context: click.Context, _: click.Parameter, is_set: bool) -> None:
    if is_set:
        from shardkv.redis.server_commands import ARITIES

        click.echo(textwrap.fill(" ".join(sorted(ARITIES)).upper(), 80))
        context.exit()


@cli_command(
    "shardkv redis",
    "shardkv redis --listen 127.0.0.1:6380 --endpoints kv-0:7400,kv-1:7400",
)
@click.option(
    "--listen",
    default=LISTEN,
    show_default=True,
    metavar="HOST:PORT",
    help="Address to listen on for Redis clients.",
)
@click.option("--listen-tls", is_flag=True, help="Serve TLS on --listen, using --tls-cert.")
@click.option(
    "--tls-client-auth/--no-tls-client-auth",
    default=True,
    help="With --listen-tls, require a client certificate signed by the CA, or a login. "
    "[default: yes]",
)
@click.option(
    "--insecure-listen", is_flag=True, help="Allow listening on a non-loopback address without TLS."
)
@click.option(
    "--http", metavar="HOST:PORT", help="Serve /metrics, /livez and /readyz on this address."
)
@click.option("--no-scripts", is_flag=True, help="Disable Lua scripts (EVAL, EVALSHA, SCRIPT).")
@click.option(
    "--commands",
    is_flag=True,
    is_eager=True,
    expose_value=False,
    callback=_print_commands,
    help="List the supported Redis commands and exit.",
)
@click.option("--lifeline", type=int, hidden=True)
@cluster_options_with_timeout(TIMEOUT_SECONDS)
def redis(
    request: Request,
    listen: str,
    listen_tls: bool,
    tls_client_auth: bool,
    insecure_listen: bool,
    http: str | None,
    no_scripts: bool,
    lifeline: int | None,
) -> int:
    """Run a Redis protocol gateway until SIGINT or SIGTERM.

    The gateway is stateless, so you can run any number of them, ideally one next to each
    application. It has no credentials of its own; clients authenticate with AUTH. Clients receive
    LOADING errors until the cluster is available.
    """
    from shardkv.client.credentials import allows_cleartext_login
    from shardkv.process import gateway, logs

    host, port = _address("--listen", listen)
    files = request.tls()
    if request.token_file is not None:
        raise ConfigError(
            "--token-file is not supported: the gateway has no credentials of its own, and "
            "its clients authenticate with AUTH"
        )
    if listen_tls and (files is None or files.certificate is None):
        raise ConfigError("--listen-tls requires --tls-cert, --tls-key and --tls-ca")
    source = click.get_current_context().get_parameter_source("tls_client_auth")
    if tls_client_auth and source is ParameterSource.COMMANDLINE and not listen_tls:
        raise ConfigError(
            "--tls-client-auth requires --listen-tls: without TLS, clients have no certificates"
        )
    if not (listen_tls or insecure_listen or values.is_loopback(host)):
        raise ConfigError(
            f"--listen {listen} would expose unencrypted traffic to other machines; use a "
            "loopback address, --listen-tls or --insecure-listen"
        )
    config = gateway.GatewayConfig(
        endpoints=request.addresses(),
        timeout_seconds=request.timeout,
        listen=(host, port),
        http=None if http is None else _address("--http", http),
        files=files,
        listen_tls=listen_tls,
        tls_client_auth=tls_client_auth,
        allow_cleartext=allows_cleartext_login(sources.environment()),
        lifeline=lifeline,
        scripts=not no_scripts,
    )
    logs.to_stream()
    with port_conflict_hint("with --listen" if http is None else "with --listen or --http"):
        gateway.run(config, click.echo)
    return 0


def _address(flag: str, text: str) -> tuple[str, int]:
    return values.split_address(text, f"{flag}: {quoted(text)}")
