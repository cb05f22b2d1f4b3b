"""`gossip-sgd store HOST:PORT` runs the rendezvous store of an elastic run in its own process, until it is interrupted.

The store holds the workers' addresses and their decisions on who is in the run, never models. It has no authentication, so give
it an address in a private network.

If the store is restarted at the same address, the workers of the run register again. New workers wait 3 s for them before they
start a new run. If all workers were lost, the next ones start a new run with a warning, and a lost worker that then resumes gets
a `PeerError`.
"""

import argparse
import contextlib
import signal
import socket
import sys
import time
from collections.abc import Sequence
from urllib.parse import urlparse

import torch.distributed as dist

from gossip.network.transports.addresses import is_loopback
from gossip.network.transports.connecting import server_options


def serve(address: str) -> "dist.TCPStore":
    """Start a store that listens only on this address, for as long as the returned object lives. Port 0 chooses a free port.

    >>> store = serve("127.0.0.1:0")
    >>> store.host, store.port > 0
    ('127.0.0.1', True)
    """
    host = None
    port = None
    with contextlib.suppress(ValueError):
        url = urlparse(f"tcp://{address.removeprefix('tcp://')}")
        host = url.hostname
        port = url.port
    if not host or port is None:
        raise ValueError(f"address must be a host and a port, such as 10.0.0.1:29400, got {address!r}")
    try:
        listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        raise OSError(f"Cannot listen on {address}: {error}. Pass an address of this host and a free port.") from error
    port = listener.getsockname()[1]
    return dist.TCPStore(host, port, is_master=True, wait_for_workers=False, **server_options(listener.detach()))


def _is_name_of_loopback(host: str) -> bool:
    """Return whether a name other than localhost resolves to a loopback address, as a Debian host's own name does."""
    with contextlib.suppress(OSError):
        address = socket.gethostbyname(host)
        return host not in ("localhost", address) and is_loopback(address)
    return False


def main(argv: Sequence[str] | None = None) -> None:
    """Run `gossip-sgd store` until it is interrupted."""
    parser = argparse.ArgumentParser(prog="gossip-sgd store", description=__doc__)
    parser.add_argument("address", help="HOST:PORT at which the workers reach this host; port 0 chooses a free one")
    try:
        store = serve(parser.parse_args(argv).address)
    except (OSError, ValueError) as error:
        sys.exit(f"error: {error}")
    if _is_name_of_loopback(store.host):
        print(
            f"warning: {store.host} has a loopback address on this host, so workers on other hosts cannot reach the store. Pass "
            "the address by which they reach this host.",
            file=sys.stderr,
        )
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with contextlib.suppress(KeyboardInterrupt):
        host = f"[{store.host}]" if ":" in store.host else store.host
        print(f"tcp://{host}:{store.port}", flush=True)
        while True:
            time.sleep(1)


if __name__ == "__main__":
    main()
