"""The roles in which a process uses its certificate, and whether the certificate works in each."""

from typing import NamedTuple

from labrpc.grpc.tls import TlsMaterial
from shardkv.settings import tls_contexts


class Roles(NamedTuple):
    """What a process needs its certificate for."""

    server: bool = False
    client: bool = False
    hosts: tuple[str, ...] = ()
    """The hosts at which clients reach the server."""
    grpc: bool = True
    """Whether gRPC's TLS library uses the certificate."""

    def regression(self, before: TlsMaterial, after: TlsMaterial) -> str:
        """Return why `after` fails in a role in which `before` works, or "" if there is none.

        A role in which both fail does not count, or such a certificate could never be renewed.
        """
        problems = self._problems(after)
        if not any(problems):
            return ""
        pairs = zip(self._problems(before), problems, strict=True)
        return next((new for old, new in pairs if new and not old), "")

    def _problems(self, material: TlsMaterial) -> list[str]:
        """Return one entry for each requirement: the problem, or "" if it is met."""
        from shardkv.settings import tls_keys  # Most clients never see a renewal.

        problems = []
        for as_client, is_needed in ((False, self.server), (True, self.client)):
            if is_needed:
                problems.append(tls_contexts.verification_problem(material, as_client=as_client))
        if self.hosts:
            assert self.server, "only a server has hosts"
            as_server = problems[0]
            names = tls_contexts.certificate_names(material)
            for host in self.hosts:
                is_covered = any(tls_contexts.covers(name, host) for name in names)
                uncovered = "" if is_covered else f"the local certificate does not cover {host}"
                problems.append(as_server or uncovered)
        if not (self.server and self.client):
            # The CA file of a client or gateway need not contain the issuer of its own certificate.
            problems.append(
                tls_contexts.verification_problem(material, as_client=self.client, any_issuer=True)
            )
        unusable = tls_keys.grpc_problem(material) if self.grpc else ""
        return [unusable or problem for problem in problems]
