"""Compiled rounds: records a round of a small simulation, translates it into C++, and repeats it without Python.

With `compile=true`, `choose_rounds` gives the run a driver in place of its ordinary rounds. The driver runs the next round on
trial, records its operators with a dispatch mode of torch, and undoes it. Each branch on a tensor or on a value from a table
becomes a condition. The recording is translated into one C++ function, a *path*. A loop runs each round on the first path whose
conditions hold. If none does, the driver records another. Floats and addresses are arguments, so the jobs of a sweep share their
libraries. Checks against ordinary rounds are undone too, so no result depends on where a run stops. Asynchronous events are
recorded and checked like rounds. The ordinary queue lists them in a table, with their workers as inputs.

A round may depend only on the state's tensors, the gradients, the rate and `net`. If you let it change anything besides those
tensors, add that to `LockstepRun._book_rounds`, or for events to `AsynchronousRun._book_events`. Code that leaves torch within a
round is marked with `primitive` or asks `is_recording`, both in `gossip.utils.recording`. Other NumPy code makes the run
decline. `tests/laws/test_compiled_rounds.py` lists the algorithms and compressors that must compile.

The modules, in the order of the work:

- `choice` and `limits` decide whether a run is tried. They are all that the rest of the toolkit imports.
- `trial` runs a round and undoes it. `stand_ins` and `varying` give it the round number, keys, samples and rates as tables.
- `tape` records the round's operators, with those of `quantizers` in place of packed codes.
- `program` assembles C++ from one `kernel` for each of the `operators`, and `loop` compiles and runs it.
- `checks` compares compiled rounds with ordinary ones, and has `variables` restore what a trial has changed elsewhere.
- `rounds` advances the run. Under the asynchronous clock, `events` does, with the trials of `event_trial`.
"""
