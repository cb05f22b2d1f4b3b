"""Byzantine workers: their attacks, the network that carries them, and the rules that withstand them."""
