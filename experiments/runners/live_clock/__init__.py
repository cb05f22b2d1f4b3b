"""The workers and the coordinator of an asynchronous run in real time."""
