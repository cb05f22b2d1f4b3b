"""The parts of `experiments.Recorder`, which records a user's own training loop."""
