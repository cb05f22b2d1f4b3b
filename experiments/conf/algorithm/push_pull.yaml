_target_: gossip.PushPull
optimizer: ${optimizer}
pull: null  # the row-stochastic R that mixes the models, as a list of rows; null: from the graph
push: null  # the column-stochastic C that mixes the tracked gradients; null: from the graph
