"""What produced a run (config, code, data, release), and whether two runs are the same."""
