"""Gossip inside training frameworks. Each module imports its framework, which is an optional extra of the same name."""
