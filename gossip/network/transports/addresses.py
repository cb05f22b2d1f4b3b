"""Chooses the network interface of this process, and finds the addresses that it publishes."""

import contextlib
import hashlib
import ipaddress
import os
import socket
import sys
from pathlib import Path

INTERFACE = "GLOO_SOCKET_IFNAME"
ELSEWHERE = "192.0.2.1"  # an address that no host has (RFC 5737), but that is routed like any other on the Internet

_chosen: str | None = None  # the interface that this module has put into the variable


def interfaces() -> list[str]:
    """Return the network interfaces in GLOO_SOCKET_IFNAME, or [""] if gloo chooses the interface itself."""
    names = os.environ.get(INTERFACE, "")
    return names.split(",") if len(names) > 1 else [""]


def addresses() -> list[str]:
    """Return the addresses at which gloo listens: the first of each interface, or else that of the host name."""
    names = interfaces()
    known = _addresses_by_interface()
    return [known[name][0] for name in names if name in known] or [address_of_host_name()]


def address() -> str:
    """Return this host's address on the first network interface that gloo uses."""
    return addresses()[0]


def is_loopback(address: str) -> bool:
    """Return whether an address is a loopback address, which only this host can reach.

    >>> is_loopback("127.0.1.1"), is_loopback("::1"), is_loopback("10.0.0.1")
    (True, True, False)
    """
    return ipaddress.ip_address(address).is_loopback


def host_identity() -> str:
    """Return an id that is equal for all processes on one host.

    The host name is not enough, because containers and machines from one image may share theirs.
    """
    parts = [socket.gethostname()]
    with contextlib.suppress(OSError):
        parts += [Path("/proc/sys/kernel/random/boot_id").read_text(), os.readlink("/proc/self/ns/net")]
    return hashlib.blake2b(str(parts).encode(), digest_size=6).hexdigest()


def listen_at(address: str, backlog: int) -> socket.socket:
    """Return a socket that listens at a free port of the given IPv4 or IPv6 address."""
    family, *_, socket_address = socket.getaddrinfo(address, 0, type=socket.SOCK_STREAM)[0]
    return socket.create_server(socket_address, family=family, backlog=backlog)


def unreachable_advice(address: str) -> str:
    """Return advice for the user about a process that other hosts cannot reach at `address`."""
    setting = f"Set {INTERFACE} there to the interface that reaches the other hosts (`ip route get ADDRESS` names it)"
    if is_loopback(address):
        return f"{address} is a loopback address, which only its own host reaches. {setting}."
    return f"{setting}, and open all ephemeral TCP ports between the hosts in the firewall."


def use_interface_to(host: str) -> None:
    """Make gloo use the interface that leads to `host`, unless GLOO_SOCKET_IFNAME is set.

    By default, gloo would use the address of this host's name.
    """
    if os.environ.get(INTERFACE):
        return
    name = interface(host)
    if name is None and is_loopback(address_of_host_name()):
        name = _interface_of(_source_address(host))  # the route uses IPv6, or a secondary address of an interface
    _choose(name)


def open_to_other_hosts(store_host: str, peer: str = ELSEWHERE) -> None:
    """If the store is reached by loopback, switch gloo to the interface that leads to `peer`, unless the user has set one."""
    source = _source_address(store_host)
    if source is None or not is_loopback(source) or os.environ.get(INTERFACE) not in (None, "", _chosen):
        return
    _choose(_outward_interface(peer))


def listens_everywhere(port: int) -> bool:
    """Return whether a server on this host listens at `port` on all interfaces."""
    import psutil

    try:
        connections = psutil.net_connections("tcp")
    except psutil.AccessDenied, OSError:  # macOS shows only the user's own processes, and only one at a time
        connections = []
        for process in psutil.process_iter():
            with contextlib.suppress(psutil.Error, OSError):
                connections += process.net_connections("tcp")
    wildcards = [("0.0.0.0", port), ("::", port)]
    return any(each.status == psutil.CONN_LISTEN and each.laddr in wildcards for each in connections)


def interface(host: str) -> str | None:
    """Return the network interface by which this machine reaches `host`, or None if it cannot be determined.

    >>> interface("localhost") in ("lo", "lo0", None)
    True
    """
    if host in ("localhost", "127.0.0.1"):
        return {"linux": "lo", "darwin": "lo0"}.get(sys.platform)  # elsewhere gloo chooses
    source = _source_address(host)
    if source is None or ":" in source:
        return None
    if is_loopback(source) and os.environ.get("LOCAL_WORLD_SIZE", "many") != os.environ.get("WORLD_SIZE", "many"):
        # A host's own name often resolves to 127.0.1.1, where the other hosts cannot reach it.
        return _outward_interface(ELSEWHERE)
    name = _interface_of(source)
    is_published = name is not None and _addresses_by_interface()[name][0] == source
    return name if is_published else None


def _choose(name: str | None) -> None:
    global _chosen
    if name is not None:
        os.environ[INTERFACE] = name
        _chosen = name


def forget_interface() -> None:
    """Remove GLOO_SOCKET_IFNAME from the environment, if this module has set it."""
    global _chosen
    if _chosen is not None and os.environ.get(INTERFACE) == _chosen:
        del os.environ[INTERFACE]
    _chosen = None


def _outward_interface(peer: str) -> str | None:
    """Return the interface that leads to `peer`. Without a route, return the only non-loopback interface, or else None."""
    source = _source_address(peer)
    if source is not None:
        return _interface_of(source)
    others = [name for name, (first, *_) in _addresses_by_interface().items() if not is_loopback(first)]
    return others[0] if len(others) == 1 and sys.platform != "win32" else None


def _source_address(host: str) -> str | None:
    """Return this host's source address on the route to `host`, preferring IPv4, or None if there is no route."""
    for family in (socket.AF_INET, socket.AF_INET6):
        with contextlib.suppress(OSError, UnicodeError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host, 9))  # finds the route and sends nothing
            return probe.getsockname()[0]
    return None


def _interface_of(address: str | None) -> str | None:
    if sys.platform == "win32":  # gloo chooses there
        return None
    return next((name for name, its_addresses in _addresses_by_interface().items() if address in its_addresses), None)


def _addresses_by_interface() -> dict[str, list[str]]:
    """Return the IP addresses of each interface that has any, with IPv4 addresses first."""
    import psutil

    found: dict[str, list[str]] = {}
    for name, entries in psutil.net_if_addrs().items():
        for family in (socket.AF_INET, socket.AF_INET6):
            for entry in entries:
                if entry.family == family:
                    found.setdefault(name, []).append(entry.address)
    return found


def address_of_host_name() -> str:
    """Return the address that gloo uses by default: the host name's first address that can be bound, or else loopback."""
    with contextlib.suppress(OSError, UnicodeError):
        for *_, socket_address in socket.getaddrinfo(socket.gethostname(), 0, type=socket.SOCK_STREAM):
            with contextlib.suppress(OSError), listen_at(str(socket_address[0]), 1):
                return str(socket_address[0])
    return "127.0.0.1"
