"""The parts of a run that the entry points share: its options, its checks, its synchronous training loop and its budget."""
