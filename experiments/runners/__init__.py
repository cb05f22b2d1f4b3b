"""Runs a config: builds its components, starts its processes, and trains it synchronously or asynchronously."""
