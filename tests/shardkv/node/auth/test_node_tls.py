"""Tests for a node's certificate diagnostics and certificate rotation."""

import asyncio
import ssl
import threading
import time
from contextlib import suppress
from pathlib import Path

import pytest

from shardkv.node.auth.node_tls import NodeTls
from shardkv.settings import tls_contexts
from shardkv.settings.table import ConfigError
from shardkv.settings.tls import RELOAD_CHECK_SECONDS, CertificateReloader, TlsFiles, of_environment
from tests.support import certs
from tests.support.certs import Authority
from tests.support.wire import SOON, run


def test_certificate_reload_ignores_half_rotated_key_pair(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A half-replaced pair is not loaded, because the other half will follow shortly."""
    now = 0.0
    authority = Authority(tmp_path / "ca")
    first, second = (authority.sign(name, ("localhost",)) for name in ("first", "second"))
    used = TlsFiles(first.ca, tmp_path / "tls.crt", tmp_path / "tls.key")
    copy(first, used)
    watched = CertificateReloader(used, lambda: now)
    was = watched.current()

    copy(TlsFiles(first.ca, second.certificate), used)
    now += RELOAD_CHECK_SECONDS
    assert watched.current() is was
    assert "the new certificates were not loaded: tls_key" in caplog.text

    copy(TlsFiles(first.ca, None, second.key), used)
    now += RELOAD_CHECK_SECONDS
    assert watched.current().certificate == Path(str(second.certificate)).read_bytes()


def test_certificate_reload_works_after_chdir(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With a relative path, the node would otherwise keep its first certificate until it
    expired."""
    now = 0.0
    first, second = (Authority(tmp_path / name) for name in ("first", "second"))
    copy(TlsFiles(first.certificate), TlsFiles(tmp_path / "ca.crt"), ca=True)
    monkeypatch.chdir(tmp_path)
    tls = TlsFiles("ca.crt").dialling(lambda: now)
    monkeypatch.chdir("/")

    copy(TlsFiles(second.certificate), TlsFiles(tmp_path / "ca.crt"), ca=True)
    now += RELOAD_CHECK_SECONDS

    assert tls.current().ca == second.certificate.read_bytes()


def copy(source: TlsFiles, target: TlsFiles, *, ca: bool = False) -> None:
    first = 0 if ca else 1
    for one, other in zip(source[first:], target[first:], strict=True):
        if one is not None:
            Path(str(other)).write_bytes(Path(str(one)).read_bytes())
            Path(str(other)).chmod(0o600)


@pytest.mark.parametrize(("days", "flaw"), [(1, ""), (-1, "the local certificate has expired")])
def test_own_expired_certificate_is_detected(days: int, flaw: str, tmp_path: Path) -> None:
    assert certs.flaw_of(Authority(tmp_path).sign("n1", ("n1",), days=days)) == flaw


def test_own_certificate_from_untrusted_ca_is_detected(tmp_path: Path) -> None:
    mine = Authority(tmp_path / "a").sign("n1", ("n1",))
    other = Authority(tmp_path / "b", "other")

    assert "was not signed by the trusted CA" in certs.flaw_of(mine._replace(ca=other.certificate))


def test_a_clients_certificates_come_from_the_environment(tmp_path: Path) -> None:
    assert of_environment({}) is None
    assert of_environment({"SHARDKV_TLS_CA": "/ca"}) == TlsFiles(Path("/ca"))
    with pytest.raises(ConfigError, match="SHARDKV_TLS_CA is also required"):
        of_environment({"SHARDKV_TLS_CERT": "/cert", "SHARDKV_TLS_KEY": "/key"})


def test_only_http_port_logs_plain_http_handshake_hint(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    files = Authority(tmp_path).sign("n1", ("n1",))
    node = NodeTls(files, ask_clients=True, known=None, clock=time.monotonic)
    assert node.peers.server_context is not None

    async def send_cleartext(to: ssl.SSLContext) -> None:
        listener = await asyncio.start_server(lambda *_: None, "127.0.0.1", 0, ssl=to)
        reader, writer = await asyncio.open_connection(*listener.sockets[0].getsockname())
        writer.write(b"GET / HTTP/1.1\r\n\r\n")
        async with asyncio.timeout(SOON):
            await reader.read()
        writer.close()
        listener.close()

    run(send_cleartext(node.peers.server_context()))
    assert "HTTP" not in caplog.text
    run(send_cleartext(node.http_context()))
    assert "HTTP: rejected a connection: the client sent plain HTTP" in caplog.text


@pytest.mark.long
@pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
def test_tls_session_is_not_resumed_after_ca_rotation(
    version: ssl.TLSVersion, tmp_path: Path
) -> None:
    """A resumed session presents no certificate, so it must not outlive the CA that verified it."""
    now = 0.0
    old, new = Authority(tmp_path / "old"), Authority(tmp_path / "new")
    client = old.sign("client", ("client",))
    used = TlsFiles(tmp_path / "ca.crt", tmp_path / "tls.crt", tmp_path / "tls.key")
    copy(old.sign("n1", ("n1",)), used, ca=True)
    port = NodeTls(used, ask_clients=True, known=None, clock=lambda: now).http_context()
    dials = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    dials.check_hostname, dials.verify_mode = False, ssl.CERT_NONE
    dials.maximum_version = version
    dials.load_cert_chain(str(client.certificate), client.key and str(client.key))
    had = met(port, dials)

    copy(new.sign("n1", ("n1",)), used, ca=True)
    now += RELOAD_CHECK_SECONDS

    with pytest.raises(ssl.SSLCertVerificationError):
        met(port, dials, had)


def met(
    port: ssl.SSLContext, dials: ssl.SSLContext, had: ssl.SSLSession | None = None
) -> ssl.SSLSession | None:
    """Run a handshake in memory, and return the session that the client can resume."""
    there, back = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = dials.wrap_bio(back, there, session=had)
    server = port.wrap_bio(there, back, server_side=True)
    for _ in range(3):
        for end in (client, server):
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    server.write(b"hello")
    assert client.read() == b"hello"
    return client.session


def test_key_is_reloaded_after_its_permissions_are_fixed(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The log advises `chmod 600`, which changes nothing about the file except its mode."""
    ca = Authority(tmp_path)
    files = ca.sign("n1", ("n1",))
    now = 0.0
    watched = CertificateReloader(files, lambda: now)
    first = watched.current()
    ca.sign("n1", ("n1",))
    Path(str(files.key)).chmod(0o644)
    now += RELOAD_CHECK_SECONDS
    assert watched.current() is first
    assert "chmod 600" in caplog.text

    Path(str(files.key)).chmod(0o600)
    now += RELOAD_CHECK_SECONDS

    assert watched.current() != first


@pytest.mark.parametrize(("days", "expected"), [(-1, "has expired"), (1, "expires in 4 hours")])
def test_node_warns_of_certificate_expiry(days: int, expected: str, tmp_path: Path) -> None:
    """Established connections outlive the certificate, so the failure shows only when nodes
    reconnect."""
    files = Authority(tmp_path).sign("n1", ("n1",), days=days)
    node = NodeTls(files, ask_clients=False, known=None, clock=time.monotonic)

    assert node.not_after() == pytest.approx(time.time() + days * 86_400, abs=100)
    assert expected in "".join(node.warnings(time.time() + 20 * 3600))
    assert node.warnings(time.time() - 30 * 86_400) == ()


@pytest.mark.long
def test_expiry_warning_survives_missing_or_mismatched_files(tmp_path: Path) -> None:
    """An exception here would fail the node's probes. During a rotation, the new CA may be in place
    while the certificate is still from the old one."""
    mine = Authority(tmp_path / "a").sign("n1", ("n1",), days=3)
    other = Authority(tmp_path / "b", "other")
    moving = mine._replace(ca=other.certificate)
    nodes = [
        NodeTls(files, ask_clients=True, known=None, clock=time.monotonic)
        for files in (moving, mine)
    ]
    Path(str(mine.key)).unlink()

    for node in nodes:
        assert "expires in 12 hours" in "".join(node.warnings(time.time() + 60 * 3600))


@pytest.mark.long
@pytest.mark.parametrize("fault", ["has expired", "is not valid yet"])
def test_reload_keeps_valid_certificate_over_out_of_date_one(
    fault: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """A renewal may copy last year's files, with which every new connection to the node would
    fail."""
    now = 0.0
    ca = Authority(tmp_path / "ca")
    used = TlsFiles(ca.certificate, tmp_path / "tls.crt", tmp_path / "tls.key")
    copy(ca.sign("good", ("n1",)), used)
    node = NodeTls(used, ask_clients=True, known=None, clock=lambda: now)
    good = node.peers.current()

    bad = ca.sign("bad", ("n1",), days=-1)
    copy(bad if fault == "has expired" else ca.sign_for_later(bad), used)
    now += RELOAD_CHECK_SECONDS

    assert node.peers.current() is good
    (warning,) = node.warnings(time.time())
    assert f"{fault}; the previous certificate stays in use" in warning
    assert warning in caplog.text
    assert node.peers.certificate_problem() == ""

    copy(ca.sign("new", ("n1",)), used)
    now += RELOAD_CHECK_SECONDS

    assert node.peers.current().certificate == Path(str(used.certificate)).read_bytes()
    assert node.warnings(time.time()) == ()


@pytest.mark.long
def test_a_running_node_validates_certificates_outside_its_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The handshakes take long enough for a busy leader to lose its leadership."""
    now = 0.0
    ca = Authority(tmp_path)
    node = NodeTls(ca.sign("n1", ("old",)), ask_clients=True, known=None, clock=lambda: now)
    run(node.refresh(asyncio.to_thread))
    threads, verify = set(), tls_contexts._verify_in_memory

    def recording_verify(*arguments, **options):
        threads.add(threading.current_thread())
        return verify(*arguments, **options)

    monkeypatch.setattr(tls_contexts, "_verify_in_memory", recording_verify)
    for days, is_loaded in ((-1, False), (30, True)):
        ca.sign("n1", ("new",), days=days)
        now += RELOAD_CHECK_SECONDS
        node.peers.current()
        node.warnings(time.time())

        run(node.refresh(asyncio.to_thread))

        assert node.covers("new:7400") == is_loaded
        assert (node.warnings(time.time()) == ()) == is_loaded
    assert threads and threading.current_thread() not in threads


def test_new_ca_takes_effect_immediately(tmp_path: Path) -> None:
    """An operator who removes the old CA wants its certificates rejected, even this node's own."""
    now = 0.0
    old, new = Authority(tmp_path / "old"), Authority(tmp_path / "new")
    used = TlsFiles(tmp_path / "ca.crt", tmp_path / "tls.crt", tmp_path / "tls.key")
    copy(old.sign("n1", ("n1",)), used, ca=True)
    watched = CertificateReloader(used, lambda: now)

    copy(TlsFiles(new.certificate), TlsFiles(used.ca), ca=True)
    now += RELOAD_CHECK_SECONDS

    assert watched.current().ca == new.certificate.read_bytes()
    assert "was not signed by the trusted CA" in watched.flaw()


def test_node_warns_of_addresses_missing_from_certificate(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The node looks healthy, although nobody can connect to it."""
    addresses = (("client", "kv-1:7400"), ("peer", "10.0.0.1:7401"), ("http", "off"))
    files = Authority(tmp_path).sign("n1", ("kv-1", "IP:10.0.0.2"))

    node = NodeTls(files, ask_clients=True, known=None, clock=time.monotonic, addresses=addresses)

    (warning,) = node.warnings(time.time())
    assert warning == (
        "peers and clients cannot connect to peer 10.0.0.1:7401: "
        "this node's certificate is valid for kv-1, "
        "10.0.0.2, so install one that covers each of these hosts as tls_cert"
    )
    assert warning in caplog.text
