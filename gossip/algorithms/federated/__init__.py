"""These methods help if a server samples the workers, or if their models drift apart or should stay personal."""
