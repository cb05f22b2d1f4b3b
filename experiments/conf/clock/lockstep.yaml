# Synchronous rounds: in each round, every worker computes, sends and receives.
{}
