"""Records the rounds of a small simulation, translates them into C++, and repeats them without Python.

The contract is the one that resuming needs: a round is a function of the state's tensors, the samples, the random keys, the
rate and the round number. `inputs` turns all but the state into tables, `tape` records the operators, `emit` translates them,
`loop` runs them, and `rounds` checks the result against ordinary rounds.
"""
