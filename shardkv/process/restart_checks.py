"""The steps of a restart rehearsal: what startup does, short of taking the lock and the ports.

A running node keeps working with files and connections that it could never open again. So each
step here begins with what is on disk now, and calls the function that startup calls. A condition
that is added to one of those is rehearsed too. The databases are the exception: LevelDB cannot open
one twice, so `datadir/storage_monitor.py` inspects their files instead.

`node/rehearser.py` decides when this runs.
"""

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from labrpc.errors import CannotListen
from labrpc.grpc.addresses import check_bindable
from labrpc.transport import Address, Transport
from raft.disk.records import NodeIdentity
from raft.errors import DataUnusable
from shardctrler.types import NodeAddresses
from shardkv.cluster.backup.replication import pending_plan
from shardkv.datadir import location_check, node_secret, shard_count
from shardkv.node.auth.node_tls import advertised_addresses
from shardkv.process import checks
from shardkv.process.components import Components, ProcessState
from shardkv.process.connection_checks import ConnectionChecks
from shardkv.process.node_auth import Credentials, NodeAuth, load_credentials
from shardkv.protocol.self_check import DATA_FILES, Problem, Rehearsal
from shardkv.settings.sources import Settings
from shardkv.settings.table import ConfigError, NodeConfig
from shardkv.settings.values import OFF

SETTINGS: Final = "settings"
CREDENTIALS: Final = "certificates or secrets"
_FILE_ADVICE: Final = "Correct or restore the file while the node is still running"


@dataclass(frozen=True, kw_only=True)
class RestartChecks:
    """Rehearses the restart of one node.

    Args:
        running: The settings with which the node started.
        load_settings: Loads the settings again, with the same flags and environment.
        peers: The transport with the node's open connections to peer ports.
    """

    directory: Path
    identity: NodeIdentity
    running: NodeConfig
    load_settings: Callable[[], Settings]
    state: ProcessState
    components: Components
    auth: NodeAuth
    peers: Transport
    is_overloaded: Callable[[], bool]

    def registered(self) -> Mapping[str, NodeAddresses]:
        view = self.components.view
        return {} if view is None else {str(n): at for n, at in view.directory.nodes.items()}

    async def run(self, nodes: Collection[str] | None) -> Rehearsal:
        """Run every step whose inputs could be loaded.

        Args:
            nodes: The nodes that must accept new connections, or None for all that are running.
        """
        await self.auth.reload()  # Success then also means that changed secrets are in effect.
        problems: list[Problem] = []
        if (databases := self.components.databases) is not None:
            problems += [
                Problem(DATA_FILES, text) for text in await databases.monitor.restart_problems()
            ]
        is_restoring = False
        result = Rehearsal()
        with _reporting(SETTINGS, problems):
            config, is_restoring = await asyncio.to_thread(self._check_directory)
            await self._check_new_ports(config)
            with _reporting(CREDENTIALS, problems):
                credentials = await self._load_credentials(config)
                has_peers = len(self.registered()) > 1
                flaws = credentials.problems if has_peers else credentials.problems_without_peers
                problems += [Problem(CREDENTIALS, text) for text in flaws]
                if has_peers and not flaws:
                    result = await self._connect(credentials, nodes)
                if not credentials.secret:
                    self._check_needs_no_secret(config)
        return result._replace(problems=tuple(problems), is_restoring=int(is_restoring))

    async def _load_credentials(self, config: NodeConfig) -> Credentials:
        tls = self.auth.tls
        # Nodes do not use each other's HTTP ports. If the certificate in use does not cover that
        # host either, as behind a proxy, a restart changes nothing. `NodeTls` warns about it.
        if (
            tls is not None
            and config.http == self.running.http != OFF
            and not tls.covers(config.http)
        ):
            config = replace(config, http=OFF)
        return await asyncio.to_thread(lambda: load_credentials(self.directory, config))

    def _check_needs_no_secret(self, config: NodeConfig) -> None:
        if self.auth.secret:
            raise ConfigError(f"{self.directory / node_secret.FILE}: the file is missing")
        # New connections cannot show this, because it affects the calls that this node receives.
        if self.auth.authenticator.has_users and not (config.tls and config.tls_client_auth):
            raise ConfigError(
                "the cluster has users, so without tls_client_auth every node needs the same "
                "secret in node_secret_file"
            )

    def _check_directory(self) -> tuple[NodeConfig, bool]:
        """Return the settings of the next start, and whether it would continue a restore."""
        directory = self.directory
        location_check.check(directory, new=False)
        nshards = self.state.shards.nshards if self.state.shards.certain else None
        shard_count.check_saved(directory, shard_count.read_saved(directory), nshards)
        identity, settings = checks.check_start(directory, self.load_settings, is_rehearsal=True)
        if identity != self.identity:
            raise DataUnusable(
                f"{directory}: now belongs to node {identity.node} of cluster "
                f"{identity.cluster.hex()}. Put this node's own directory back"
            )
        if nshards is not None:
            shard_count.check(directory, settings, nshards)
        return settings.config, pending_plan(directory) is not None

    async def _check_new_ports(self, config: NodeConfig) -> None:
        """Check that edited addresses can be bound. A restart frees the node's present ports."""
        held = _bind_addresses(self.running)
        held_ports = {address.rpartition(":")[2] for address in held}
        for address in sorted(_bind_addresses(config) - held):
            host, _, port = address.rpartition(":")
            await check_bindable(Address(f"{host}:0" if port in held_ports else address))

    async def _connect(self, credentials: Credentials, nodes: Collection[str] | None) -> Rehearsal:
        """Open a new connection to both ports of the other nodes, and return the failures."""
        transport = credentials.transport(self.identity.cluster, self.identity.node)
        checks = ConnectionChecks(new=transport, peers=self.peers, is_overloaded=self.is_overloaded)
        others = {
            node: at
            for node, at in self.registered().items()
            if node != self.identity.node and (nodes is None or node in nodes)
        }
        try:
            return await checks.run(others, are_running=nodes is not None)
        finally:
            await transport.close()


def _bind_addresses(config: NodeConfig) -> set[str]:
    return {config.bind_address(at) for _, at in advertised_addresses(config) if at != OFF}


@contextmanager
def _reporting(subject: str, problems: list[Problem]) -> Iterator[None]:
    """End the block at an error with which startup would exit, and add it to `problems`."""
    try:
        yield
    except (ConfigError, CannotListen) as error:
        problems.append(Problem(subject, f"{error}. {_FILE_ADVICE}"))
    except (DataUnusable, OSError) as error:
        detail = f"{str(error).rstrip('.')}. If you can, correct this while the node is running"
        problems.append(Problem(DATA_FILES, detail))
