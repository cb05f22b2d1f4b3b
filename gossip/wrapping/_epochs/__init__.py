"""The loop of `optimizer.epochs`: how it starts or resumes, ends each epoch at all ranks, and saves."""
