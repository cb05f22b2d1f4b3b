"""An emulated accelerator "gpu" for machines without one.

It computes with the CPU's kernels, refuses tensors of mixed devices as CUDA does, and counts kernels, host waits and copied
bytes. After a kernel has met an invalid value, such as an index out of range, no other kernel runs.
A process that was forked after the device's first use cannot use it. A thread must order its stream behind the side stream on
which another thread has written a tensor. It has no timing and no sparse tensors, and a stream is busy only while it waits in a
collective. Torch cannot unload a device, so `install` belongs in a process of its own.
"""

import contextlib
import ctypes
import fcntl
import hashlib
import os
import shutil
import subprocess
import types
from pathlib import Path

import torch

from tests.support.emulator import nccl, operations

SOURCE = Path(__file__).with_name("device.cpp")
COMPILER = shutil.which(os.environ.get("CXX", "c++"))


class Counts(ctypes.Structure):
    """Kernels, waits of the host for the device, and copied bytes; `pageable` are those outside pinned memory.

    `memory` is the peak of the bytes in the devices' tensors, without a kernel's workspace. It is 0 if no tensor was made.
    """

    _fields_ = [(name, ctypes.c_int64) for name in ("kernels", "waits", "uploaded", "downloaded", "pageable", "memory")]


class Settings(ctypes.Structure):
    _fields_ = [(name, ctypes.c_int64) for name in ("devices", "float64", "initialized", "forked", "generator")]


def build() -> Path:
    """Return the compiled library. It is built once for each version of torch and of the source."""
    digest = hashlib.sha256(SOURCE.read_bytes() + torch.__version__.encode()).hexdigest()[:16]
    library = SOURCE.parent / "__pycache__" / f"device-{digest}.so"
    root = Path(torch.__file__).parent
    library.parent.mkdir(exist_ok=True)
    with library.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            flags = ["-std=c++20", "-shared", "-fPIC", "-isystem", root / "include"]
            flags += [f"-D_GLIBCXX_USE_CXX11_ABI={int(torch.compiled_with_cxx11_abi())}"]
            linked = [f"-L{root / 'lib'}", "-lc10", "-ltorch_cpu"]
            partial = library.with_suffix(".partial")
            subprocess.run([COMPILER, *flags, SOURCE, *linked, "-o", partial], check=True, timeout=900)
            partial.rename(library)
    return library


def install(devices: int = 4, float64: bool = True, own_generator: bool = False) -> None:
    """Give this process the devices gpu:0, gpu:1, … and a backend with NCCL's rules.

    Kernels draw from the CPU's generator. With `own_generator`, those that take a generator draw from the device's, as on CUDA.
    """
    library = ctypes.CDLL(str(build()))
    library.block_stream.argtypes = ctypes.c_int64, ctypes.c_bool
    settings = Settings.in_dll(library, "settings")
    settings.devices = devices
    settings.float64 = float64
    generator = torch.Generator() if own_generator else torch.default_generator
    settings.generator = generator._cdata if own_generator else 0
    torch.utils.rename_privateuse1_backend("gpu")
    module = types.ModuleType("gpu")
    vars(module).update(
        is_available=lambda: True,
        is_initialized=lambda: bool(settings.initialized and not settings.forked),
        device_count=lambda: devices,
        current_device=torch.accelerator.current_device_index,
        set_device=torch.accelerator.set_device_index,
        get_amp_supported_dtype=lambda: [torch.bfloat16, torch.float16],
        _is_in_bad_fork=lambda: bool(settings.forked),
        manual_seed=generator.manual_seed,
        manual_seed_all=generator.manual_seed,
        get_rng_state=lambda device=None: generator.get_state(),
        set_rng_state=lambda state, device=None: generator.set_state(state),
    )
    torch._register_device_module("gpu", module)
    operations.register()
    nccl.register(library.block_stream)


@contextlib.contextmanager
def counting():
    """Yields a dict, which has the `Counts` of the block after its end, and the number of NCCL's `transfers`."""
    counts = Counts.in_dll(ctypes.CDLL(str(build())), "counts")
    result = {}
    ctypes.memset(ctypes.byref(counts), 0, ctypes.sizeof(counts))
    transfers = nccl.Communicator.transfers
    yield result
    result |= {name: getattr(counts, name) for name, _ in Counts._fields_}
    result["transfers"] = nccl.Communicator.transfers - transfers
