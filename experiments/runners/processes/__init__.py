"""Starts, watches and ends the processes of a run or of a pool."""
