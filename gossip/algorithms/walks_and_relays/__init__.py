"""These methods help if averaging with all neighbours mixes too slowly, or takes too many messages."""
