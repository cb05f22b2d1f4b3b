"""Lets glibc reuse the temporary tensors of a simulation, without changing any option of the allocator."""

import torch

LARGEST_ADAPTED = 1 << 25  # glibc raises its mmap threshold automatically up to this many bytes


def keep_freed_memory() -> None:
    """Make glibc keep freed blocks of up to 32 MB; other allocators do not change.

    By default glibc returns such blocks to the system at once. Every round would need new pages, which takes a tenth to a third
    of the time for the gradients of 256 small models. glibc adapts its threshold when one such block is freed. No page of this
    block is touched.
    """
    torch.UntypedStorage(LARGEST_ADAPTED - 2**16)
