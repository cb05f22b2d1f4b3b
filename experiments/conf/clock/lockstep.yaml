# Synchronous rounds: in each round, every worker computes, sends and receives.
# ++clock.pace=[0.1,0.01] sets the minimum seconds per step of each real worker, as with clock=live.
{}
