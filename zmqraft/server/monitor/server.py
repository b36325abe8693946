"""The built-in HTTP server for the web monitor, used by ``zmqraft run --www`` and by embedded peers."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import logging
import re
import socket
import threading
from collections.abc import Callable, Iterator

import uvicorn
from starlette.datastructures import Headers
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol

from zmqraft._lazy import preload
from zmqraft._logging import LOG_QUEUE, get_logger
from zmqraft._process import AFTER_FORK
from zmqraft.config.settings import WebMonitorSettings
from zmqraft.errors import ConfigurationError
from zmqraft.server.monitor.app import make_app
from zmqraft.server.monitor.source import PeerHealth

__all__ = ["serving"]

logger = get_logger(__name__)

#: Grace period for running requests at shutdown, in seconds.
_CLOSE_TIMEOUT = 1
#: Maximum number of HTTP connections. The peer needs the remaining file descriptors.
_CONNECTIONS_MAX = 128
_THREAD_NAME = "zmqraft web monitor"


def _filter_record(record: logging.LogRecord) -> bool:
    """Drop the log records of the monitor's thread that are below WARNING, and queue the others."""
    # The logging thread writes the queued records, so that a blocked log handler cannot block the health checks.
    if record.threadName != _THREAD_NAME:
        return True
    if record.levelno < logging.WARNING:
        return False
    return LOG_QUEUE.defer(logging.getLogger(record.name), record)


# Use a filter rather than uvicorn's logging options. Those options are global, so they would also silence an
# application that runs in uvicorn.
for _name in ("uvicorn.error", "uvicorn.access", "asyncio"):
    logging.getLogger(_name).addFilter(_filter_record)


def _limited_protocol() -> type[asyncio.Protocol]:
    """Return an HTTP protocol class that closes the oldest connection when there are too many, and all at shutdown."""
    # uvicorn's own limit rejects new connections, including health checks. And uvicorn never closes a connection
    # that has sent nothing, so idle connections could occupy all places.
    transports: list[asyncio.Transport] = []

    class Limited(H11Protocol):
        def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
            super().connection_made(transport)
            transports.append(transport)
            if len(transports) > _CONNECTIONS_MAX:
                transports.pop(0).abort()

        def connection_lost(self, exc: Exception | None) -> None:
            if self.transport in transports:
                transports.remove(self.transport)
            super().connection_lost(exc)

        def shutdown(self) -> None:
            # An event stream never ends, so uvicorn would cancel it after the grace period, and log a traceback.
            self.transport.abort()

    return Limited


def _ip_address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return None


def _check_host(app: ASGIApp, public_host: str, bind_host: str) -> ASGIApp:
    """Wrap an application so that it refuses requests for unknown host names, which prevents DNS rebinding."""
    # In DNS rebinding, a web page points its own host name at the monitor's address, in order to read the monitor.
    # The name "" allows requests without a Host header, which never come from a browser.
    names = {"", "localhost", *(host.lower().removesuffix(".") for host in (public_host, bind_host))}
    address = _ip_address(bind_host)
    is_loopback = bind_host == "localhost" if address is None else address.is_loopback
    # These paths accept any host name, because health probes and remote scrapers use the name from their service
    # discovery. A monitor on a loopback address has no remote scrapers.
    open_paths = {"/livez", "/readyz"} if is_loopback else {"/livez", "/readyz", "/metrics"}
    refusal = "unknown host name; use the monitor's IP address, or set www or webmonitor.host to this name\n"

    async def checked(scope: Scope, receive: Receive, send: Send) -> None:
        header = Headers(scope=scope).get("host", "").lower()
        # Remove the port, and the final dot of a fully qualified name.
        host = re.sub(r"\.?(:\d*)?$", "", header)
        is_trusted_host = host in names or _ip_address(host) is not None
        if is_trusted_host or scope["path"] in open_paths:
            await app(scope, receive, send)
        else:
            response = PlainTextResponse(refusal, status_code=403)
            await response(scope, receive, send)

    return checked


@contextlib.contextmanager
def serving(settings: WebMonitorSettings, get_source: Callable[[], PeerHealth]) -> Iterator[None]:
    """Serve the monitor in a background thread while the context is active.

    Args:
        settings: The address and TLS settings.
        get_source: Returns the `PeerHealth` of the current peer.

    Raises:
        ConfigurationError: The address cannot be bound, or the TLS settings are invalid.
    """
    bind = settings.bind
    host = bind.host or settings.host
    port = bind.port or settings.port
    has_tls = (bind.proto or settings.proto) == "https"
    if has_tls and not (bind.cert and bind.key):
        reason = "is missing; set it, and webmonitor.bind.key, or set webmonitor.bind.proto to http behind a proxy"
        raise bind.error("cert", reason)
    config = uvicorn.Config(
        _check_host(make_app(get_source), settings.host, host),
        loop="asyncio",
        lifespan="off",
        http=_limited_protocol(),
        backlog=_CONNECTIONS_MAX,
        ws="none",
        log_config=None,
        timeout_graceful_shutdown=_CLOSE_TIMEOUT,
        ssl_certfile=bind.cert if has_tls else None,
        ssl_keyfile=bind.key if has_tls else None,
        ssl_ca_certs=bind.ca if has_tls else None,
    )
    try:
        config.load()
        listener = _listen(host, port)
    except OSError as error:
        raise ConfigurationError(
            f"the web monitor cannot use {host}:{port}: {error.strerror or error}; if the peer cannot bind its public "
            "address, set webmonitor.bind"
        ) from error
    # A forked child would otherwise hold the port after its parent exits.
    AFTER_FORK.add(listener, socket.socket.close)
    server = uvicorn.Server(config)
    preload("uvicorn.loops.asyncio", "anyio._backends._asyncio")
    thread = threading.Thread(target=server.run, args=([listener],), name=_THREAD_NAME, daemon=True)
    thread.start()
    logger.info("the web monitor is at %s", settings.url)
    try:
        yield
    finally:
        server.should_exit = True
        thread.join()


def _listen(host: str, port: int) -> socket.socket:
    candidates = socket.getaddrinfo(host.strip("[]"), port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    family, _, _, _, address = candidates[0]
    # As in Node.js, "::" also accepts IPv4. zmq-raft's default configuration relies on that.
    is_dual_stack = address[0] == "::" and socket.has_dualstack_ipv6()
    return socket.create_server(address, family=family, dualstack_ipv6=is_dual_stack)
