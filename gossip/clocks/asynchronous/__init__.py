"""Asynchronous training in virtual time: its options, its event queue, and the run that executes the events."""
