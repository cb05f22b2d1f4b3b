"""Tracks which workers are in a run: failure detection, agreement on the members, admission of new workers, and recovery.

Read `member.py` first. A `Member` reacts to a failure or a planned change by running the loop of `group.py`, in which the
processes agree and connect through a `Rendezvous`. `lockstep.py` and `live.py` add what depends on the clock. Only elastic runs
use `presence.py`, `admission.py`, `attempts.py` and `changes.py`.

Terms: a *view* is the set of workers between two changes, and its *generation* counts the changes. A *ticket* identifies one
process of a worker. *Founders* start a run together. A *newcomer* joins later, and gets its state from a *donor*.
"""
