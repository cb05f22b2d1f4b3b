"""The benchmark: every method gets the same simulated seconds and the same tuning, and is judged on other seeds."""
