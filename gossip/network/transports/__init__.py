"""Connects the processes, and moves bytes between them with `torch.distributed`."""
