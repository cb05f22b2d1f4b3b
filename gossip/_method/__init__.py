"""What runs a `gossip.Method`."""
