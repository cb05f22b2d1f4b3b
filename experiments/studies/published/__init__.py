"""Published and closed-form results, each beside the number that this toolkit finds: `python -m experiments.studies`."""
