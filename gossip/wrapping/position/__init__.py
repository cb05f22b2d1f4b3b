"""A worker's position in its data and in its learning rate schedule, and how a resume returns to it."""
