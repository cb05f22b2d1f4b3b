# No cost model: the run does not compute simulated time.
{}
