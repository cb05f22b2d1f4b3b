"""`gossip-sgd doctor`: reports each process's software and hardware, and checks a few real rounds against their simulation."""

import math
import os
import platform
import socket
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.cuda.nccl

import gossip
import graphs
from experiments._overrides import split_override
from experiments.runners.processes.outcome import under_torchrun
from gossip import devices, rng
from gossip.network.transports.addresses import address_of_host_name, addresses, host_identity, is_loopback
from gossip.network.transports.launchers import launcher_variables
from gossip.network.transports.nccl import backend_of, require_own_gpus

USAGE = """gossip-sgd doctor [device=auto] [backend=auto] [processes=N] [timeout=30]
torchrun --nproc-per-node 8 --no-python gossip-sgd doctor

The command checks that the hosts can reach each other's addresses and ports, and prints the versions, device, backend and
network interfaces of each process. Then it runs a few rounds of the main algorithms between the processes, and compares the
results with a simulation on the CPU. The exit code is 1 if anything fails.

device=auto    cpu, cuda or mps. auto chooses the accelerator if there is one.
backend=auto   nccl or gloo. auto chooses nccl if each process has its own GPU.
processes=N    The number of processes to start without torchrun, srun or mpirun (default: one per GPU, at least 2).
timeout=30     The longest wait for another process, in seconds.
"""
DEFAULTS = {"device": "auto", "backend": "auto", "processes": "", "timeout": "30"}
ROUNDS = 5
PARAMETERS = 20_000  # large enough that averages go through NCCL
SGD = partial(torch.optim.SGD, lr=0.1)
CHECKS = {
    "D-PSGD": (gossip.DPSGD(SGD), graphs.ring),
    "CHOCO-SGD, top-k": (gossip.Choco(SGD, gossip.TopK(0.01), 0.02), graphs.ring),
    "SGP": (gossip.SGP(SGD), graphs.one_peer_exponential),
    "all-reduce": (gossip.AllReduce(SGD), graphs.ring),
}


def versions() -> str:
    """Return one line with the versions of the main libraries, Python and the operating system."""
    parts = [f"gossip-sgd {gossip.__version__}", f"torch {torch.__version__}", f"numpy {np.__version__}"]
    parts += [f"{name} {v}" for name, v in (("CUDA", torch.version.cuda), ("ROCm", torch.version.hip)) if v]
    if backend_of(devices.accelerator() or devices.CPU) == "nccl":
        parts.append(f"NCCL {'.'.join(map(str, torch.cuda.nccl.version()))}")
    return ", ".join([*parts, f"Python {platform.python_version()}", platform.platform()])


def description(device: torch.device, transport: gossip.Transport) -> str:
    """Return one line with this process's host, device, backend and network interface, and related environment variables."""
    name = str(device)
    if device.type != "cpu":
        module = torch.get_device_module(device)
        model = f"{module.get_device_name(device)}, " if hasattr(module, "get_device_name") else ""
        name += f" ({model}{torch.accelerator.device_count()} visible)"
    interface = f"{os.environ.get('GLOO_SOCKET_IFNAME', 'default')} ({', '.join(addresses())})"
    variables = [
        f"{k}={v}" for k, v in sorted(os.environ.items()) if k.startswith("NCCL_") or k.endswith("_VISIBLE_DEVICES")
    ]
    parts = f"host {socket.gethostname()}", f"device {name}", f"backend {transport.backend}", f"interface {interface}"
    return ", ".join([*parts, *variables])


def describe_network(transport: gossip.Transport) -> list[str]:
    """Return report lines on whether the hosts can reach each other, which `connect` has tested. Every rank must call this."""
    hosts = transport.gather((host_identity(), socket.gethostname(), address_of_host_name()))
    count = len({host for host, _, _ in hosts})
    if count == 1:
        lines = [
            "network: one host. To check the ports between hosts, start doctor on every host with torchrun, srun or mpirun."
        ]
    else:
        lines = [f"network: ok, {count} hosts, and all addresses of every rank are reachable from another host"]
    if names := sorted({name for _, name, address in hosts if is_loopback(address)}):
        lines.append(
            f"note: other hosts cannot reach {', '.join(names)} by name, because the name resolves to a loopback address. Set "
            "GLOO_SOCKET_IFNAME if a framework or your script creates the process group, and do not use the name for the store."
        )
    return lines


def deviation(algorithm: gossip.Algorithm, graph: Any, device: torch.device, transport: gossip.Transport) -> float:
    """Train a few real rounds on f_i(x) = ‖x − b_i‖² / 2, and return this worker's largest difference from the simulation."""
    # In float32, rounding would now and then change which coordinates top-k keeps.
    b = rng.normal(rng.key(0, "doctor", torch.arange(transport.size)), PARAMETERS, devices.widest(device))
    target = b[transport.rank].to(device)
    x = torch.nn.Parameter(torch.zeros_like(target))
    optimizer = gossip.wrap(SGD([x]), algorithm, graph, transport=transport)
    for _ in range(ROUNDS):
        optimizer.zero_grad()
        ((x - target).square().sum() / 2).backward()
        optimizer.step()
    *_, last = gossip.simulate(
        lambda rows, workers, _: rows - b[workers], algorithm, graph, ROUNDS, x0=torch.zeros_like(b[0]), every=ROUNDS
    )
    return float((x.detach().cpu() - last.x[transport.rank]).abs().max().nan_to_num(math.inf))


def examine(rank: int, transport: gossip.Transport, say: Callable[[str], Any], device: str) -> bool:
    """Run all checks, and return whether they passed. Every rank must call this, and rank 0 reports the results through `say`."""
    local_device = devices.local_device(device)
    passed = True
    say = say if rank == 0 else lambda text: None
    software = versions()
    reports = transport.gather((description(local_device, transport), software))
    for other, (text, other_software) in enumerate(reports):
        line = f"rank {other}: {text}"
        if other_software != software:
            line += f"\n  with other versions: {other_software}"
        say(line)
    for line in describe_network(transport):
        say(line)
    for name, (algorithm, family) in CHECKS.items():
        start_time = time.perf_counter()
        errors = transport.gather(deviation(algorithm, family(transport.size), local_device, transport))
        failed_ranks = [other for other, error in enumerate(errors) if error > 1e-5]
        verdict = f"FAILED at ranks {failed_ranks}" if failed_ranks else "ok"
        seconds = time.perf_counter() - start_time
        say(f"{name}: {verdict}, {max(errors):.1e} from the simulation after {ROUNDS} rounds, {seconds:.1f} s")
        passed &= not failed_ranks
    say("All checks passed." if passed else "Some checks failed.")
    return passed


def parsed(arguments: Sequence[str]) -> dict[str, str]:
    """Parse and validate `key=value` arguments, and add the defaults. This avoids Hydra, which a cluster may lack."""
    options = dict(DEFAULTS)
    for argument in arguments:
        key, value = split_override(argument)
        if key not in DEFAULTS:
            raise ValueError(
                f"{argument} is not an option of doctor. Choose from {', '.join(DEFAULTS)}, written key=value."
            )
        if key == "backend" and value not in ("auto", "nccl", "gloo"):
            raise ValueError(f"backend must be one of auto, nccl, gloo, got {value!r}.")
        allowed = {"processes": range(2, 65), "timeout": range(1, 3601)}.get(key)
        if allowed and not (value.isdecimal() and int(value) in allowed):
            raise ValueError(f"{key} must be an integer from {allowed[0]} to {allowed[-1]}, got {value!r}.")
        options[key] = value
    devices.checked_device(options["device"])
    return options


def run(options: dict[str, str]) -> bool:
    """Run the checks in the launcher's processes, or without a launcher in new local ones. Return whether all passed."""
    device = options["device"]
    backend = options["backend"]
    timeout = float(options["timeout"])
    say = partial(print, flush=True)
    if under_torchrun():
        transport = gossip.connect(backend=backend, timeout=timeout, device=device)
        passed = examine(transport.rank, transport, say, device)
        gossip.disconnect()
        return passed
    from experiments.runners.devices import devices_of
    from experiments.runners.processes import launch

    if options["processes"]:
        count = int(options["processes"])
    elif device == "cpu":
        count = 2
    else:
        count = max(2, torch.accelerator.device_count())
    rank_devices = devices_of(device, count)
    if backend == "nccl":  # each process would report the refusal with a traceback
        require_own_gpus([str(each) if backend_of(each) else "" for each in rank_devices])
    results = launch.run_processes(
        examine, (device,), count, say, timeout=timeout, devices=rank_devices, backend=backend
    )
    return results[0]


def main(arguments: Sequence[str]) -> int:
    """Run `gossip-sgd doctor`, and return its exit code."""
    if {"-h", "--help"} & set(arguments):
        print(USAGE)
        return 0
    os.environ.update(launcher_variables())
    if not under_torchrun() or os.environ["RANK"] == "0":
        print(versions(), flush=True)  # first, as a report of any failure needs them
    try:
        return 0 if run(parsed(arguments)) else 1
    except (ValueError, RuntimeError, OSError) as error:
        print(f"error on {socket.gethostname()}: {error}", file=sys.stderr, flush=True)
        return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
