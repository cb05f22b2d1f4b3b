"""Byzantine workers: attacks, a network that simulates them, and robust aggregation rules."""
