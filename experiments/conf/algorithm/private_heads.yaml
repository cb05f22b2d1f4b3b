_target_: gossip.PrivateHeads
optimizer: ${optimizer}
private: null  # names of modules or parameters; null: the last layer
layout: null  # null: the layout of the model's parameters
