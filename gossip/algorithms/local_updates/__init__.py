"""These methods help if exchanges are so slow that the workers should take many steps between them."""
