"""Clocks decide when each worker computes and communicates: in synchronous rounds, or asynchronously in virtual or real time."""
