"""These methods help if bandwidth limits the training, as they compress their messages."""
