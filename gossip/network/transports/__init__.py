"""Connects the processes, and moves bytes between them with `torch.distributed`.

`gloo.py` lists what the connections assume about gloo, and `libuv.py` adds what gloo lacks on macOS and Windows. Collectives send
their data along a binomial tree, or around the ring of ranks if the data are large. `Liveness`, in `gossip.membership`, detects
processes that have died. The live clock has its own connections, which `clocks/live/_link.py` describes.
"""
