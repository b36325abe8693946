"""The built-in HTTP server for the web monitor, used by ``zmqraft run --www`` and by embedded peers."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import logging
import re
import socket
import threading
import weakref
from collections.abc import Callable, Iterator

import uvicorn
from starlette.datastructures import Headers
from starlette.responses import PlainTextResponse
from starlette.types import ASGIApp, Receive, Scope, Send
from uvicorn.protocols.http.h11_impl import H11Protocol

from zmqraft._logging import LOG_QUEUE, get_logger
from zmqraft.errors import ConfigurationError
from zmqraft.monitor.app import make_app
from zmqraft.monitor.source import PeerHealth
from zmqraft.server.config.settings import WebMonitorSettings
from zmqraft.storage.fs.file_system import call_after_fork

__all__ = ["serving"]

logger = get_logger(__name__)

#: Grace period for open connections at shutdown, in seconds.
_CLOSE_TIMEOUT = 1
#: Maximum number of HTTP connections. The peer needs the remaining file descriptors.
_CONNECTIONS_MAX = 128
_THREAD_NAME = "zmqraft web monitor"

_listeners: weakref.WeakSet[socket.socket] = weakref.WeakSet()


def _close_inherited() -> None:
    """Close the listeners in a forked child, which would otherwise hold their ports after the parent exits."""
    for listener in _listeners:
        listener.close()


def _filter_record(record: logging.LogRecord) -> bool:
    """Keep only the warnings of the monitor's thread, and queue them, so that logging cannot block the probes."""
    if record.threadName != _THREAD_NAME:
        return True
    return record.levelno >= logging.WARNING and LOG_QUEUE.defer(logging.getLogger(record.name), record)


call_after_fork(_close_inherited)
# uvicorn's own options for this are global, and would also silence an application that runs in uvicorn.
for _name in ("uvicorn.error", "uvicorn.access", "asyncio"):
    logging.getLogger(_name).addFilter(_filter_record)


def _limited_protocol() -> type[asyncio.Protocol]:
    """Return an HTTP protocol class that evicts the oldest connection at the limit."""
    # uvicorn's own limit would reject health checks, and never closes an idle connection that has sent nothing.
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

    return Limited


def _ip_address(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(host.strip("[]"))
    except ValueError:
        return None


def _check_host(app: ASGIApp, public_host: str, bind_host: str) -> ASGIApp:
    """Refuse requests for unknown host names, through which a web page could read the monitor (DNS rebinding)."""
    # "" allows requests without a Host header, which never come from a browser.
    names = {"", "localhost", *(host.lower().removesuffix(".") for host in (public_host, bind_host))}
    address = _ip_address(bind_host)
    is_loopback = bind_host == "localhost" if address is None else address.is_loopback
    # Probes and remote scrapers use whatever name their service discovery has.
    open_paths = {"/livez", "/readyz"} if is_loopback else {"/livez", "/readyz", "/metrics"}
    refusal = "unknown host name; use the monitor's IP address, or set www or webmonitor.host to this name\n"

    async def checked(scope: Scope, receive: Receive, send: Send) -> None:
        host = re.sub(r"\.?(:\d*)?$", "", Headers(scope=scope).get("host", "").lower())
        is_allowed = scope["path"] in open_paths or host in names or _ip_address(host) is not None
        if is_allowed:
            await app(scope, receive, send)
        else:
            await PlainTextResponse(refusal, 403)(scope, receive, send)

    return checked


@contextlib.contextmanager
def serving(settings: WebMonitorSettings, get_source: Callable[[], PeerHealth]) -> Iterator[None]:
    """Serve the monitor in a background thread while the context is active.

    Args:
        settings: The address and TLS settings.
        get_source: Returns the source for the current peer.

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
    _listeners.add(listener)
    server = uvicorn.Server(config)
    thread = threading.Thread(target=server.run, args=([listener],), name=_THREAD_NAME, daemon=True)
    thread.start()
    logger.info("the web monitor is at %s", settings.url)
    try:
        yield
    finally:
        server.should_exit = True
        thread.join()


def _listen(host: str, port: int) -> socket.socket:
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)[0]
    return socket.create_server((str(address[0]), port), family=family)
