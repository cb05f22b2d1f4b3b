"""Chooses the network interface of this process, and finds the addresses that it publishes."""

import contextlib
import hashlib
import ipaddress
import os
import socket
import sys
from pathlib import Path

INTERFACE = "GLOO_SOCKET_IFNAME"
ELSEWHERE = "192.0.2.1"  # an address of no host (RFC 5737), reached like any other in the Internet
_LISTENING = "0A"  # the state of a socket in /proc/net/tcp

_chosen: str | None = None  # the interface that this module has put into the variable


def interfaces() -> list[str]:
    """The network interfaces of gloo; one without a name if gloo chooses."""
    names = os.environ.get(INTERFACE, "")
    return names.split(",") if len(names) > 1 else [""]


def addresses() -> list[str]:
    """The addresses at which gloo listens: the first of each interface, or else that of the host's name."""
    names, known = interfaces(), _addresses_by_interface()
    return [known[name][0] for name in names if name in known] or [address_of_host_name()]


def address() -> str:
    """This host's address at the first network interface that gloo uses."""
    return addresses()[0]


def is_loopback(address: str) -> bool:
    """Whether only this host can reach an address.

    >>> is_loopback("127.0.1.1"), is_loopback("::1"), is_loopback("10.0.0.1")
    (True, True, False)
    """
    return ipaddress.ip_address(address).is_loopback


def host_identity() -> str:
    """Equal for processes on one host. Names do not tell: containers and machines from one image may share theirs."""
    parts = [socket.gethostname()]
    with contextlib.suppress(OSError):
        parts += [Path("/proc/sys/kernel/random/boot_id").read_text(), os.readlink("/proc/self/ns/net")]
    return hashlib.blake2b(str(parts).encode(), digest_size=6).hexdigest()


def listen_at(address: str, backlog: int) -> socket.socket:
    """A socket that listens at a free port of this IPv4 or IPv6 address."""
    family, *_, place = socket.getaddrinfo(address, 0, type=socket.SOCK_STREAM)[0]
    return socket.create_server(place, family=family, backlog=backlog)


def unreachable_advice(address: str) -> str:
    """What the user can do about a process that other hosts cannot reach at this address."""
    setting = f"Set {INTERFACE} there to the interface that reaches the other hosts (`ip route get ADDRESS` names it)"
    if is_loopback(address):
        return f"{address} is a loopback address, which only its own host reaches. {setting}."
    return f"{setting}, and open all ephemeral TCP ports between the hosts in the firewall."


def use_interface_to(host: str) -> None:
    """Let gloo use the interface that leads to a host, unless one is set. By itself, it uses the address of this host's name."""
    if os.environ.get(INTERFACE):
        return
    name = interface(host)
    if name is None and is_loopback(address_of_host_name()):
        name = _interface_of(_source_address(host))  # by IPv6, or from a further address of an interface
    _choose(name)


def open_to_other_hosts(store_host: str, peer: str = ELSEWHERE) -> None:
    """If the route to the store is loopback, take the interface that leads to a peer instead, unless the user has chosen."""
    source = _source_address(store_host)
    if source is None or not is_loopback(source) or os.environ.get(INTERFACE) not in (None, "", _chosen):
        return
    _choose(_outward_interface(peer))


def listens_everywhere(port: int) -> bool:
    """Whether a server on this host listens at this port of all interfaces; False on other systems than Linux."""
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(OSError):
            for line in Path("/proc/net", table).read_text().splitlines()[1:]:
                _, local, _, state, *_ = line.split()
                if state == _LISTENING and local.lstrip("0") == f":{port:04X}":
                    return True
    return False


def interface(host: str) -> str | None:
    """The network interface by which this machine reaches a host, or None if it cannot be determined.

    >>> interface("localhost") in ("lo", "lo0", None)
    True
    """
    if host in ("localhost", "127.0.0.1"):
        return {"linux": "lo", "darwin": "lo0"}.get(sys.platform)  # elsewhere gloo chooses
    source = _source_address(host)
    if source is None or ":" in source:
        return None
    if is_loopback(source) and os.environ.get("LOCAL_WORLD_SIZE", "many") != os.environ.get("WORLD_SIZE", "many"):
        return _outward_interface(
            ELSEWHERE
        )  # a host's own name is often 127.0.1.1, where the other hosts cannot reach it
    name = _interface_of(source)
    is_published = name is not None and _addresses_by_interface()[name][0] == source
    return name if is_published else None


def _choose(name: str | None) -> None:
    global _chosen
    if name is not None:
        os.environ[INTERFACE] = _chosen = name


def forget_interface() -> None:
    """Remove the variable with the interface, if this module has set it."""
    global _chosen
    if _chosen is not None and os.environ.get(INTERFACE) == _chosen:
        del os.environ[INTERFACE]
    _chosen = None


def _outward_interface(peer: str) -> str | None:
    """The interface that leads to a peer. Without a route to it, the only one besides loopback, if there is just one."""
    source = _source_address(peer)
    if source is not None:
        return _interface_of(source)
    others = [name for name, (first, *_) in _addresses_by_interface().items() if not is_loopback(first)]
    return others[0] if len(others) == 1 and sys.platform == "linux" else None


def _source_address(host: str) -> str | None:
    """This host's address on the route to another; by IPv4 if there is such a route."""
    for family in (socket.AF_INET, socket.AF_INET6):
        with contextlib.suppress(OSError, UnicodeError), socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.connect((host, 9))  # finds the route and sends nothing
            return probe.getsockname()[0]
    return None


def _interface_of(address: str | None) -> str | None:
    if sys.platform != "linux":  # elsewhere gloo chooses
        return None
    return next((name for name, own in _addresses_by_interface().items() if address in own), None)


def _addresses_by_interface() -> dict[str, list[str]]:
    """The addresses of each interface that has some, IPv4 first."""
    import psutil

    found: dict[str, list[str]] = {}
    for name, entries in psutil.net_if_addrs().items():
        for family in (socket.AF_INET, socket.AF_INET6):
            for entry in entries:
                if entry.family == family:
                    found.setdefault(name, []).append(entry.address)
    return found


def address_of_host_name() -> str:
    """As gloo finds it: the first address of the name at which this host can listen, or else loopback."""
    with contextlib.suppress(OSError, UnicodeError):
        for *_, place in socket.getaddrinfo(socket.gethostname(), 0, type=socket.SOCK_STREAM):
            with contextlib.suppress(OSError), listen_at(str(place[0]), 1):
                return str(place[0])
    return "127.0.0.1"
