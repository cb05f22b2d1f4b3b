"""Who is in a run: detection of losses, agreement on the members, admission of newcomers, and recovery.

Read `member.py` first. A `Member` reacts to a loss or a planned change by running the loop of `group.py`, in which the
processes agree and connect through a `Rendezvous`. `lockstep.py` and `live.py` add what depends on the clock. Only elastic runs
use `presence.py`, `admission.py`, `attempts.py` and `changes.py`.
"""
