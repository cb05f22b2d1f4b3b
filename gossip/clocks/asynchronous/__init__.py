"""The asynchronous clock in virtual time: options, events, and the run that carries them out."""
