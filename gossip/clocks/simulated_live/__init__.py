"""The live clock in simulated time: the protocol of real workers, on the event queue of the asynchronous clock."""
